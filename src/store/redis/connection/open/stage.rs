//! Tracks the progress of a connection attempt, so that an error can name the likely cause, and a
//! wait for credentials or DNS does not count against Redis.

use std::error::Error;
use std::fmt;
use std::time::Duration;

use parking_lot::Mutex;

use crate::clock::{Clock, Moment};
use crate::store::redis::protocol::classify::{is_full, out_of_files};
use crate::store::{Step, StoreError, StoreErrorKind};

/// Begins the advice for an address that a sentinel or a cluster has announced.
pub(crate) const MAY_BE_DOWN: &str = "the master may be down or failing over";

/// A step in opening a connection. If a command times out while it still waits for its connection,
/// the step is attached to the error as its source.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Stage {
    #[default]
    Start,
    Credentials,
    Dns,
    Socket,
    #[cfg_attr(not(any(test, feature = "tls-rustls-ring", feature = "tls-rustls-aws-lc")), expect(dead_code))]
    Tls,
    /// The first commands are being sent over TCP without TLS. A failure here may mean that the
    /// port requires TLS.
    PlainGreeting,
    Greeting,
}

impl Stage {
    /// Returns the stage that the connection attempt had reached, if `error` occurred while a
    /// command was still waiting to connect.
    pub(crate) fn of(error: &StoreError) -> Option<Self> {
        error.origin()?.downcast_ref().copied()
    }

    /// Returns the likely causes of `error`. Sentinels and clusters announce a failed master until
    /// they have replaced it, so that cause comes before any mistake in the settings.
    pub(crate) fn advice(self, error: &StoreError, is_announced: bool) -> Option<String> {
        let hint = self.hint(error, is_announced);
        let is_unreachable = matches!(error.kind(), StoreErrorKind::Connect | StoreErrorKind::Timeout)
            && self != Self::Credentials
            && !names_its_cause(error);
        if !(is_announced && is_unreachable) {
            return hint.map(str::to_owned);
        }
        let otherwise = hint.map(|hint| format!(". If the error persists: {hint}")).unwrap_or_default();
        Some(format!("{MAY_BE_DOWN}, so try again{otherwise}"))
    }

    /// Returns a hint at the settings, but only one that explains `error`.
    fn hint(self, error: &StoreError, is_announced: bool) -> Option<&'static str> {
        use StoreErrorKind::{Connect, NoPermission, Protocol, Server, Timeout, Tls};
        let says = |words| error.to_string().contains(words);
        let is_select = error.step() == Some(Step::SelectingDatabase);
        Some(match (self, error.kind()) {
            (_, Tls) if says("no root certificates") => {
                "install the package `ca-certificates`; for a private CA, set `ca_certificates` instead"
            }
            (_, Tls) if says("UnknownIssuer") || says("CaUsedAsEndEntity") || says("BadSignature") => {
                "the certificate is from an unknown authority: add the CA that signed it to \
                 `ca_certificates`"
            }
            (_, Tls) if says("UnsupportedCertVersion") && says("settings cannot be used") => {
                "the `client_certificate` must be X.509 v3: sign it with an extension, such as extendedKeyUsage"
            }
            (_, Tls) if says("KeyMismatch") => {
                "the key does not belong to the `client_certificate`: pass the private key that \
                 matches this certificate"
            }
            (_, Tls) if says("UnsupportedCertVersion") || says("not valid for any names") => {
                "the server needs an X.509 v3 certificate with a subjectAltName; a Common Name is not enough"
            }
            (_, Tls) if says("not valid for name") => {
                "set `server_name` to a name in the server's certificate"
            }
            (_, Tls) if says("fatal alert") && !says("ProtocolVersion") => {
                "the server may require a valid `client_certificate`"
            }
            (_, NoPermission) if is_select && says("permission") => {
                "the Redis user may not use this database: add +select to its ACL, and allow the \
                 database if the ACL has a `db=` rule"
            }
            (_, NoPermission | Server) if is_select && !says("DENIED") => {
                "the server may have only database 0: remove the database number from the URL"
            }
            (_, Connect) if names_its_cause(error) => return None,
            // twemproxy closes the connection after `SELECT`, as a port with TLS does.
            (Self::PlainGreeting, Connect) if is_select => {
                "if this port requires TLS, write rediss://; a proxy may have only database 0"
            }
            (_, Connect) if is_select => "a proxy may have only database 0",
            (Self::Credentials, Timeout) => {
                "the `credentials` function has not returned in time: check what that callback of \
                 the application waits for"
            }
            (Self::Dns, Connect | Timeout) if is_announced => {
                "DNS has not resolved this host name, which Sentinel or the cluster announced; \
                 translate it with `map_address`"
            }
            (Self::Dns, Connect | Timeout) => "DNS has not resolved the name of the host",
            (Self::Start | Self::Socket, Connect | Timeout) if is_announced => {
                "Sentinel or the cluster announced this address; if it is unreachable from here, translate \
                 it with `map_address`"
            }
            (Self::Tls, Connect | Timeout) => {
                "no TLS handshake: if this port has no TLS, write redis://; or the port may not be that of Redis"
            }
            (Self::PlainGreeting, Connect | Protocol | Timeout) => {
                "if this port requires TLS, write rediss://; or the port may not be that of Redis"
            }
            _ => return None,
        })
    }
}

/// Whether `error` names its cause, which is neither the address nor the scheme.
fn names_its_cause(error: &StoreError) -> bool {
    is_full(error) || error.to_string().contains("after the reply") || out_of_files(error).is_some()
}

impl fmt::Display for Stage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the connection is still being opened")
    }
}

impl Error for Stage {}

/// How far the parallel handshakes for one connection have got.
#[derive(Debug, Default)]
pub(crate) struct Progress(Mutex<Reached>);

#[derive(Debug, Default)]
struct Reached {
    /// The furthest step of any handshake.
    stage: Stage,
    /// When a handshake first began to wait for credentials or DNS. The time before that is left
    /// out of the [`Preparation`], because it only shows that this process is busy.
    preparing_since: Option<Moment>,
    preparation: Option<Preparation>,
}

/// The wait for the `credentials` callback and for DNS, until a handshake could contact Redis.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Preparation {
    pub(crate) ended: Moment,
    pub(crate) took: Duration,
}

impl Progress {
    pub(crate) fn reach(&self, stage: Stage) {
        let mut reached = self.0.lock();
        if stage <= reached.stage {
            return;
        }
        reached.stage = stage;
        let now = Clock::system().now();
        if matches!(stage, Stage::Credentials | Stage::Dns) {
            reached.preparing_since.get_or_insert(now);
        } else if let Some(since) = reached.preparing_since.take() {
            reached.preparation = Some(Preparation { ended: now, took: now.since(since) });
        }
    }

    pub(crate) fn stage(&self) -> Stage {
        self.0.lock().stage
    }

    /// `None` while all handshakes still wait, or if they need neither credentials nor DNS.
    pub(crate) fn preparation(&self) -> Option<Preparation> {
        self.0.lock().preparation
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_before_the_callback_is_called_is_no_preparation() {
        let progress = Progress::default();
        std::thread::sleep(Duration::from_millis(5));
        let called = Clock::system().now();
        progress.reach(Stage::Credentials);
        progress.reach(Stage::Socket);
        let preparation = progress.preparation().expect("it has ended");
        assert!(preparation.took <= preparation.ended.since(called), "{preparation:?}");
    }

    #[test]
    fn preparation_covers_credentials_and_dns_and_ends_with_the_first_handshake_that_has_both() {
        let progress = Progress::default();
        for stage in [Stage::Credentials, Stage::Dns] {
            progress.reach(stage);
            std::thread::sleep(Duration::from_millis(5));
            assert!(progress.preparation().is_none());
        }
        progress.reach(Stage::Socket);
        let first = progress.preparation().expect("it has ended");
        assert!(first.took >= Duration::from_millis(10), "{first:?}");

        // Extra handshakes keep starting in an outage, and must not postpone its detection.
        for stage in [Stage::Credentials, Stage::Dns, Stage::Socket, Stage::Greeting] {
            std::thread::sleep(Duration::from_millis(1));
            progress.reach(stage);
        }
        assert_eq!(progress.preparation().expect("it has ended").ended, first.ended);
    }
}
