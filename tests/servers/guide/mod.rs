//! The code and the claims of the guide.

mod advice;
mod changing_keys;
mod health_checks;
mod jobs;
mod keys_as_text;
mod messages;
mod moving;
mod permissions;
mod persistence;
mod readme;
mod recipes;
mod schedule;
mod shared_server;
