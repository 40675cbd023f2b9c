//! The code and the claims of the guide.

mod advice;
mod jobs;
mod moving;
mod recipes;
mod redis_and_tonic;
mod schedule;
