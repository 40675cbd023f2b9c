//! A process whose wall clock jumps while its monotonic clock does not, with libfaketime.

use std::path::PathBuf;

use crate::processes::orders_process::Orders;

/// The wall clock of one process.
#[derive(Debug)]
pub struct WallClock {
    /// Contains the offset. The process reads it at each use of the clock.
    offset: PathBuf,
}

impl WallClock {
    /// A clock that shows the true time.
    pub fn new() -> Self {
        let offset = std::env::temp_dir().join(format!("tower-redis-lock-clock-{}", uuid::Uuid::new_v4()));
        let clock = Self { offset };
        clock.jump("+0s");
        clock
    }

    /// Makes a process that is to be started use this clock.
    pub fn of(&self, orders: Orders) -> Orders {
        self.variables().iter().fold(orders, |orders, (name, value)| orders.env(name, value))
    }

    /// The environment of a process that uses this clock.
    pub fn variables(&self) -> [(&'static str, String); 4] {
        let path = |path: PathBuf| path.into_os_string().into_string().expect("a path of text");
        [
            ("LD_PRELOAD", path(library())),
            ("FAKETIME_TIMESTAMP_FILE", path(self.offset.clone())),
            ("FAKETIME_NO_CACHE", "1".to_owned()),
            ("FAKETIME_DONT_FAKE_MONOTONIC", "1".to_owned()),
        ]
    }

    /// Sets the offset from the true time, for example `+1h`.
    pub fn jump(&self, offset: &str) {
        // Replaced in one step, because the process may read it at any time.
        let next = self.offset.with_extension("next");
        std::fs::write(&next, format!("{offset}\n")).expect("a writable temporary folder");
        std::fs::rename(next, &self.offset).expect("a writable temporary folder");
    }
}

impl Drop for WallClock {
    fn drop(&mut self) {
        let _left_to_the_system = std::fs::remove_file(&self.offset);
    }
}

fn library() -> PathBuf {
    let folders = std::fs::read_dir("/usr/lib").into_iter().flatten().flatten();
    let others = ["/usr/lib", "/usr/lib64", "/usr/local/lib"].map(PathBuf::from);
    let folders = folders.map(|folder| folder.path()).chain(others);
    let mut paths = folders.map(|folder| folder.join("faketime/libfaketime.so.1"));
    paths.find(|path| path.exists()).expect("install libfaketime (apt-get install faketime)")
}
