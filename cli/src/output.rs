//! Prints every line of the tool. `println!` and `eprintln!` would panic after `locks list | head`.

use std::fmt::{Arguments, Display};
use std::io::{self, ErrorKind, Write};

/// Like `println!`, with the rule of [`write_line`].
macro_rules! outln {
    ($($format:tt)*) => { $crate::output::write_line(std::io::stdout(), format_args!($($format)*)) };
}

/// Like `eprintln!`, with the rule of [`write_line`].
macro_rules! errln {
    ($($format:tt)*) => { $crate::output::write_line(std::io::stderr(), format_args!($($format)*)) };
}

pub(crate) use {errln, outln};

/// Drops the line if the reader has left. The command continues, because an exit here could skip its
/// work or hide its failure. Any other error, such as a full disk, ends the process with status 1.
pub(crate) fn write_line(mut stream: impl Write, line: Arguments<'_>) {
    if let Err(error) = writeln!(stream, "{line}")
        && error.kind() != ErrorKind::BrokenPipe
    {
        fail(format_args!("cannot write the output: {error}"));
    }
}

/// Prints the error, and ends the process with status 1.
pub(crate) fn fail(error: impl Display) -> ! {
    // If stderr cannot be written either, the status still reports the failure.
    let _unwritable = writeln!(io::stderr(), "error: {error}");
    std::process::exit(1)
}
