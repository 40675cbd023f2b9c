//! The layer, its options, and its place among other layers.

mod axum_routers;
mod body_types;
mod inner_service;
mod large_futures;
mod limit;
mod methods;
mod mistakes;
mod nested;
mod plain_hyper;
mod tower_http;
