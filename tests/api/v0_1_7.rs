//! What version 0.1.7 added: a handler can borrow its request across an await.

use crate::*;

implements!(RequestBody: Sync);

fn borrows(request: Request<RequestBody>) -> impl Future + Send {
    async fn authenticate(_: &Request<RequestBody>) {}
    async move { authenticate(&request).await }
}
