//! One request, from its acquisition to its release.

mod background_release;
mod cancellation;
mod cancelled_handlers;
mod deadline;
mod detached;
mod disconnect;
mod end_of_runtime;
mod kept_lock;
mod lifecycle;
mod random;
mod release_with_limit;
mod work_after_loss;
mod after_the_response;
mod response_body;
mod response_head;
