//! The demo tells a new user what to try.

use test_support::eventually::{eventually_some, secs};
use test_support::http::{HttpClient, Version};
use test_support::orders_process::Orders;

#[tokio::test]
async fn startup_and_index_page_show_the_readme_curl_loop_with_the_real_address() {
    let orders = Orders::in_memory().spawn();
    let printed = eventually_some("the curl loop", secs(60), async || orders.stdout.find("curl")).await;
    let address = orders.stdout.all()[0].replace("listening on http://", "");
    let in_readme = include_str!("../../../README.md").lines().find(|line| line.contains("do curl"));
    assert_eq!(printed, in_readme.unwrap().replace("127.0.0.1:3000", &address));

    let page = HttpClient::new(address.parse().unwrap(), Version::H1).get("/").await;
    assert_eq!(page.status, 200);
    assert_eq!(page.header("content-type"), Some("text/plain; charset=utf-8"));
    assert!(page.text().lines().any(|line| line == printed), "{page:?}");
}

#[tokio::test]
async fn each_route_on_the_index_page_answers_200() {
    let orders = Orders::in_memory().max_wait("20s").start().await;
    let page = orders.http.get("/").await;
    let mut routes = 0;
    for line in page.text().replace("{id}", "7").replace("work_ms=3000", "work_ms=0").lines() {
        let answer = match line.split_whitespace().collect::<Vec<_>>()[..] {
            ["GET", path, ..] => orders.http.get(path).await,
            ["POST", path, ..] => orders.http.post_json(path, "demo", r#"{"orders": ["1", "2"]}"#).await,
            _ => continue,
        };
        assert_eq!(answer.status, 200, "{line}: {answer:?}");
        routes += 1;
    }
    assert_eq!(routes, 10);
}
