//! The layer, its options, and its place among other layers.

mod axum_routers;
mod inner_service;
mod limit;
mod mistakes;
mod nested;
mod plain_hyper;
mod tower_http;
