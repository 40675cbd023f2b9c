//! One request, from its acquisition to its release.

mod background_release;
mod cancellation;
mod cancelled_handlers;
mod disconnect;
mod kept_lock;
mod lifecycle;
mod random;
mod release_with_limit;
mod work_after_loss;
