//! `GET /`: what the demo serves, and how to see the lock work.

use std::net::SocketAddr;

const ROUTES: &str = r#"POST /orders/{id}/ship?work_ms=3000     locks the order
GET  /orders/{id}/export                locks the order while the response streams
GET  /orders/{id}                       needs no lock
POST /transfers?from=1&to=2             locks two orders
POST /refunds                           locks the orders in a JSON body, {"orders": ["1", "2"]};
                                        needs the header Authorization: Bearer demo
POST /tenants/{id}/report?work_ms=3000  runs a few reports of a tenant at a time
GET  /catalog/{id}?work_ms=500          fills a cache once for all concurrent requests
GET  /healthz                           does not depend on Redis
GET  /metrics                           for Prometheus (needs the feature prometheus)
GET  /debug/locks                       lists held and awaited locks (needs --inspect)
"#;

pub(crate) fn page(address: SocketAddr) -> String {
    format!("The orders demo of tower-redis-lock\n\n{ROUTES}\n{}\n", curl_loop(address))
}

pub(crate) fn curl_loop(address: SocketAddr) -> String {
    format!(
        "Ship one order twice, in another terminal. With the default options, one request gets 409:\n\
         for i in 1 2; do curl -s -w ' %{{http_code}}\\n' -X POST '{address}/orders/42/ship?work_ms=3000' & done; wait"
    )
}
