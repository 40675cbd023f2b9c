//! Reads options as shells, environment files and deployment tools write them.

use std::error::Error;
use std::io::IsTerminal;
use std::net::{SocketAddr, ToSocketAddrs};
use std::process::ExitCode;
use std::time::Duration;

use clap::builder::BoolishValueParser;
use clap::{Arg, ArgAction, Parser};
use jiff::{Span, SpanRelativeTo};

/// Variables that are used as they are. Another prefix means other locks, and an empty URL must not
/// silently lead to locks in memory.
const EXACT: [&str; 2] = ["LOCK_PREFIX", "REDIS_URL"];

/// As [`Parser::parse`], but a choice may be in capitals, a switch may be `1` or `yes`, and an empty
/// variable counts as not set. `--help` shows the value of no variable, because any may be a secret.
pub(crate) fn parse<T: Parser>() -> T {
    let command = T::command().mut_args(|option| match option.get_action() {
        ArgAction::SetTrue => tidy_variable(option).value_parser(BoolishValueParser::new()),
        _ => tidy_variable(option).ignore_case(true),
    });
    let mut command = command.mut_args(|option| option.hide_env_values(true));
    T::from_arg_matches(&command.get_matches_mut()).unwrap_or_else(|error| error.format(&mut command).exit())
}

/// Removes the blanks, line ends and quotes around the value of the option's variable.
fn tidy_variable(option: Arg) -> Arg {
    let name = option.get_env().filter(|name| !EXACT.iter().any(|exact| name == exact));
    let Some(value) = name.and_then(|name| std::env::var(name).ok()) else { return option };
    match value.trim_matches(|c: char| c.is_whitespace() || "\"'\u{feff}".contains(c)) {
        "" => option.env(None),
        tidy if tidy == value => option,
        // clap cannot change the value of a variable, but a default has the same effect.
        tidy => {
            // The help shows no default of a switch, and clap refuses to hide one.
            let is_shown = option.get_action().takes_values();
            option.env(None).default_value(&*tidy.to_owned().leak()).hide_default_value(is_shown)
        }
    }
}

/// Prints the message of an error. If `main` returned the error, Rust would print its fields.
pub(crate) fn exit_code(result: Result<(), Box<dyn Error>>) -> ExitCode {
    let Err(error) = result else { return ExitCode::SUCCESS };
    eprintln!("error: {error}");
    ExitCode::FAILURE
}

/// An address such as `localhost:3000`. If the name has several, IPv4 is preferred, because
/// containers often have no IPv6.
#[allow(dead_code, reason = "not every example listens")]
pub(crate) fn address(text: &str) -> Result<SocketAddr, String> {
    let found = text.to_socket_addrs().map_err(|error| format!("{error}; write it as localhost:3000"))?;
    found.min_by_key(SocketAddr::is_ipv6).ok_or_else(|| "the host has no address".to_owned())
}

/// A duration such as `500ms`, `30s`, `5m` or `1d`.
#[allow(dead_code, reason = "not every example has a duration")]
pub(crate) fn duration(text: &str) -> Result<Duration, String> {
    if text == "0" {
        return Ok(Duration::ZERO);
    }
    let parse = || text.trim().parse::<Span>()?.to_duration(SpanRelativeTo::days_are_24_hours())?.try_into();
    parse().map_err(|_: jiff::Error| "write a duration as 500ms, 30s, 5m, 2h, 1d or 1w".to_owned())
}

/// Whether the log on stderr may have colour codes: only on a terminal, and unless `NO_COLOR` is set.
#[allow(dead_code, reason = "not every example has a log")]
pub(crate) fn log_has_colours() -> bool {
    std::io::stderr().is_terminal() && std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty())
}
