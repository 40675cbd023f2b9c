//! The code and the claims of the guide.

mod advice;
mod changing_keys;
mod jobs;
mod moving;
mod permissions;
mod readme;
mod recipes;
mod schedule;
