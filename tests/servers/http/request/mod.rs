//! One request, from its acquisition to its release.

mod background_release;
mod nested_streams;
mod release_with_limit;
mod returned_response;
