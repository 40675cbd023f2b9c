//! Names the server and the database of a Redis URL, without its login and its options.

use std::fmt;

use crate::text::shown;

/// Such as `database 0 of 10.0.0.5:6379`.
pub(crate) struct Location(String);

impl Location {
    /// The library must have accepted `url`. In a malformed one, a password can look like a host.
    pub(crate) fn of(url: &str) -> Self {
        let url = url.trim_end_matches(|c: char| !c.is_alphanumeric() && c != ']');
        let (scheme, rest) = url.split_once(':').unwrap_or_default();
        let (rest, fragment) = rest.split_once('#').unwrap_or((rest, ""));
        let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
        let rest = rest.trim_prefix("//");
        let (authority, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
        let hosts = authority.rsplit('@').next().unwrap_or_default();
        let scheme = scheme.to_ascii_lowercase();
        let (server, database) = if scheme.ends_with("unix") {
            let database = query.split('&').filter_map(|option| option.strip_prefix("db=")).next_back();
            (path.to_owned(), database.unwrap_or_default())
        } else if scheme.ends_with("sentinel") {
            let path = path.trim_matches('/');
            let is_name_in_fragment = !fragment.is_empty() && path.bytes().all(|byte| byte.is_ascii_digit());
            let (name, database) = if is_name_in_fragment {
                (fragment, path)
            } else {
                path.split_once('/').unwrap_or((path, ""))
            };
            (format!("the master {name} at the sentinels {hosts}"), database)
        } else {
            (hosts.to_owned(), path.trim_matches('/'))
        };
        let database = if database.is_empty() { "0" } else { database };
        Self(shown(format!("database {database} of {server}").as_bytes()))
    }
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}
