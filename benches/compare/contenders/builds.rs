//! The layer of other commits, for the sections that run each lock in processes of its own.
//!
//! The variable `OTHER_BUILDS` lists builds of this program, separated by `:`. Each is named after its file.

use std::path::PathBuf;

use super::peers::{Ours, Peer};
use crate::harness::processes::{Child, this_program};

/// A lock, and the program that runs it.
pub(crate) struct Build {
    pub(crate) name: &'static str,
    /// The lock's name in that program.
    pub(crate) lock: &'static str,
    program: PathBuf,
}

impl Build {
    /// These `locks` of this program, and then ours among them of each other build.
    pub(crate) fn all(locks: &[&'static str]) -> Vec<Self> {
        let mut builds: Vec<_> =
            locks.iter().map(|lock| Self { name: lock, lock, program: this_program() }).collect();
        for program in std::env::var_os("OTHER_BUILDS").iter().flat_map(std::env::split_paths) {
            let file = program.file_name().expect("a program").to_string_lossy();
            for lock in locks.iter().filter(|lock| lock.starts_with(Ours::NAME)) {
                builds.push(Self {
                    name: lock.replace(Ours::NAME, &file).leak(),
                    lock,
                    program: program.clone(),
                });
            }
        }
        builds
    }

    /// Starts a `worker` for this lock and the Redis at `url`, as an argument of `command`.
    pub(crate) async fn start(&self, command: &[&str], worker: &str, url: &str) -> Child {
        Child::start_program(command, &self.program, &[worker, url, "0", self.lock]).await
    }
}
