//! The command line. Its `--help` is the tool's manual.

use std::ffi::OsString;

use clap::builder::{OsStringValueParser, TypedValueParser};
use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Args, CommandFactory, Parser, Subcommand};
use tower_redis_lock::LockKey;

use crate::length::TOO_LONG;
use crate::tls::Tls;

const EXAMPLES: &str = "\
Examples:
  export REDIS_URL=redis://:password@host:6379/0 LOCK_PREFIX=shop:prod:
  locks list --inspect 10.0.0.7:3000
  locks show order:42
  locks release order:42 TOKEN --yes";

const MANUAL: &str = "\
Permissions:
  The Redis user needs the permissions of the service's user, including EVAL and EVALSHA.
  list, jobs, and a digest instead of a key also need SCAN, which that user normally lacks:
  run them as an administrator. Only `release --yes` changes a lock.

Timeouts:
  A request to Redis has up to 5 s, and an instance has 2 s. After a master has timed out, the
  command reads no more keys from it. A DNS lookup of Redis that hangs can take about 30 s.

Output:
  Results go to stdout, and warnings to stderr. A table escapes control characters and bytes
  that are not UTF-8. show and release accept a key in that form.

  With --json, list, show and jobs print one object, unless they fail with status 1 or 2:
    complete        false if the status is 3
    failed_masters  the cluster masters that an incomplete result lacks, as host:port
  Each lock or job has these fields. A value is null if it is absent or could not be read:
    key             the exact key, without the prefix; escaped only if it is not UTF-8
    key_hex         the bytes of a key that is not UTF-8
    digest          the hash that logs show instead of the key
    holder, label   the holder as logs show it, and its label alone
    kind            what the key contains; see below
    ttl_ms          the time until the lock expires, or -1 if it has no expiry

Kinds of value:
  lock        an unfinished token of this library that expires within an hour, the longest TTL.
              A token is a UUID of version 4 in 32 lowercase digits, and may end in :LABEL.
              Any value that resembles a token and expires within the hour counts too, even an
              MD5 sum, so release can delete another program's data without --force
  finished    a token that is kept after its work, as by run_once or hold_at_least
  job_record  the state of a scheduled job
  foreign     anything else, such as another program's data or lock

Limits of a complete result:
  A search of a cluster can miss the locks of a slot whose key-by-key migration has not ended
  yet. A search cannot notice a failover behind a proxy that keeps its connections open.

Exit status:
  0  the result is complete, even if no lock is held or an --inspect instance has failed
  1  the command failed, for example because the given key could not be read, or doctor
     found that locks cannot work
  2  an argument is invalid or missing
  3  the result is incomplete: a part of Redis could not be read, the server is a replica, or
     during a search, the connection kept changing or a cluster's slot got another master
  For show and release, a held lock is a complete result, even if another master has failed.
  The exception is a job whose mark may still be held after its release.
  A reader that leaves early, as in `locks list | head`, does not change the status.";

/// Show who holds which lock and how scheduled jobs have run, and release a lock by its token
#[derive(Parser)]
#[command(name = "locks", version, after_help = EXAMPLES, after_long_help = format!("{EXAMPLES}\n\n{MANUAL}"))]
pub(crate) struct Options {
    /// Prefix of the service's keys: the second argument of Locker::new. Required, except for hot
    #[arg(long, global = true, env = "LOCK_PREFIX", help_heading = "Redis")]
    pub(crate) prefix: Option<String>,

    /// URL of Redis as the service has it, with its database. Required, except for hot and digest
    ///
    /// redis://user:password@host:6379/0       one server, or one node of a cluster
    /// redis-cluster://host1,host2             a cluster, even if one of these nodes is down
    /// redis+sentinel://host1,host2/mymaster   Sentinel
    ///
    /// For TLS, write rediss instead of redis.
    #[arg(long, global = true, env = "REDIS_URL", value_name = "URL", help_heading = "Redis")]
    #[arg(hide_env_values = true, verbatim_doc_comment)]
    pub(crate) redis_url: Option<String>,

    #[command(flatten)]
    pub(crate) tls: Tls,

    #[command(subcommand)]
    pub(crate) command: Command,
}

#[derive(Clone, Copy, Args)]
pub(crate) struct Format {
    /// Print one JSON object; `locks --help` lists the common fields
    #[arg(long)]
    pub(crate) json: bool,
}

#[derive(Clone, Copy, Args)]
pub(crate) struct Consent {
    /// Confirm the release; without this option, the command is a dry run
    #[arg(long)]
    pub(crate) yes: bool,
    /// Also delete a finished token, so that its work can run again, or another program's value
    #[arg(long)]
    pub(crate) force: bool,
}

#[derive(Subcommand)]
pub(crate) enum Command {
    /// List the held locks
    ///
    /// The list is sorted by key. With --inspect, the longest held locks come first. A string that
    /// another program stored under the prefix is listed too, because it blocks the lock of its key.
    /// Unless a value is a lock, HOLDER begins with its kind, such as "(foreign)" or "(finished)".
    /// A key of another type, such as a hash, blocks its lock too, but is not listed: `locks show`
    /// reports it. Nor is the mark of a job's tick, which delays the retry of a run that was cut
    /// for up to one TTL.
    ///
    /// The command searches all keys of each master, and shows its progress on a terminal. If a
    /// master fails, the list has the locks of the others, and the status is 3. A "?" means that
    /// Redis named a key but refused to read it, as a cluster does while it is down.
    ///
    /// HELD FOR is "-" if no --inspect instance holds the lock, and "?" if that is unknown, because
    /// an instance failed or reported only its oldest locks.
    ///
    /// With --json, the array "locks" has one more field, held_ms, which needs --inspect. The array
    /// "failed_instances" names each instance that did not report all of its locks.
    #[command(verbatim_doc_comment)]
    List {
        /// Ask this instance how long it has held its locks; repeat the option for each instance
        ///
        /// Give its debug page, such as 10.0.0.7:3000/debug/locks, or only its host and port. An
        /// instance that fails, or does not answer within 2 s, causes only a warning.
        /// `locks hot --help` describes the login.
        #[arg(long, value_name = "URL", verbatim_doc_comment)]
        inspect: Vec<String>,
        #[command(flatten)]
        format: Format,
    },
    /// Show one lock and its token, or one scheduled job
    ///
    /// The key is never a pattern: for order:*, use `locks list`. If no lock has the exact key, the
    /// command tries its other spellings, and names the one that it found.
    /// For a semaphore, it shows the first held place (permit), and names the others on stderr.
    ///
    /// With --json, the object has the fields of a lock, and these: held (true, false, or null if
    /// unknown), token, and job, which has the fields of `locks jobs --help`. If no lock has a
    /// digest, key is null. If a master could not be searched for it, held is null too, and the
    /// status is 3.
    #[command(verbatim_doc_comment)]
    Show {
        #[command(flatten)]
        key: Key,
        #[command(flatten)]
        format: Format,
    },
    /// Force the release of a lock if the given token holds it
    ///
    /// The holder's work may still be running, and the next holder's work can then overlap with it.
    /// The other locks of that work stay held for up to one TTL after it has stopped. For a
    /// semaphore, the token selects its place (permit). For a scheduled job, the command also
    /// releases the unfinished mark of its tick, so that the retry need not wait for that mark.
    ///
    /// If another token holds the lock, nothing is released, and with --yes the status is 1. After an
    /// earlier release, that token probably belongs to a healthy holder.
    ///
    /// Only a value of the kind "lock" is deleted; `locks --help` lists the kinds. A finished token
    /// or a foreign value needs --force, and a job's record is never deleted. Nor is a value that
    /// is empty, has over 128 bytes, is not UTF-8 or is not a string. If no program needs such a
    /// value, delete its key with DEL in redis-cli.
    #[command(verbatim_doc_comment)]
    Release {
        #[command(flatten)]
        key: Key,
        /// The token of the lock's current holder; copy all of it from `locks show`
        token: String,
        #[command(flatten)]
        consent: Consent,
    },
    /// List the scheduled jobs, each with its state, its instance and its last success
    ///
    /// STATE describes the newest try: running, succeeded, failed, stopped (by a shutdown or the loss
    /// of its lock) or crashed (killed or aborted). A killed run counts as running until its locks
    /// have expired. "held" means that the job's key is held although no try is running: either by a
    /// manual run, or briefly before or after a try.
    ///
    /// SINCE is when that try began or ended. BY shows whether a name or a key identifies the job.
    /// LAST SUCCESS is the scheduled time of the latest successful run. Times are UTC.
    ///
    /// A job appears with its first run, and stays listed for over a week after it is removed from
    /// the service. If a master fails, the status is 3: jobs can be missing, and a "?" marks what
    /// could not be read or confirmed.
    ///
    /// With --json, the array "jobs" also has the fields name, state (without "held"), tick, tries,
    /// since_ms, last_success, and complete, which is false if the row would have a "?".
    #[command(verbatim_doc_comment)]
    Jobs {
        #[command(flatten)]
        format: Format,
    },
    /// Show the most contended keys of an instance in the last 5 to 10 minutes
    ///
    /// A login, as in user:password@10.0.0.7:3000, is sent by HTTP Basic authentication, without
    /// encryption. Write / ? # % in it as %2F %3F %23 %25. https:// is not supported.
    #[command(verbatim_doc_comment)]
    Hot {
        /// The instance's debug page, such as 10.0.0.7:3000/debug/locks, or only its host and port
        url: String,
    },
    /// Print the digest (hash) that identifies a key in logs and in /debug/locks; needs no Redis
    Digest {
        /// A lock key, in single quotes
        #[arg(value_parser = OsStringValueParser::new().try_map(lock_key))]
        key: LockKey,
    },
    /// Check whether locks work on a Redis server
    ///
    /// The status is 1 if locks cannot work, or if the server allows two holders. The check writes
    /// keys with random names. Run it as the service's user, and again as an administrator, for
    /// whom it also finds a cluster that one lost master would take down, and held locks whose
    /// prefix has stray whitespace or quotes around it. It finds no other misspelling of a prefix.
    #[command(verbatim_doc_comment)]
    Doctor,
}

#[derive(Args)]
pub(crate) struct Key {
    /// A lock key, a digest from a log, or the name of a job
    ///
    /// Copy a key from `locks list`, a log or redis-cli, and put it in single quotes. It may have
    /// the prefix, and ":" instead of "%3A". For a key of over 256 bytes, give its digest.
    ///
    /// A whole log line, or a row of `locks list` or `locks hot`, works too. If its field "key"
    /// has a digest or a key with the prefix, only that counts. Before any other text counts as
    /// free, each word in it that has 16 hexadecimal digits is tried as a digest, which needs
    /// SCAN. No word ends at : / - _ . % @ or {, so order:4000123412341234 is only a key.
    #[arg(value_name = "KEY", value_parser = OsStringValueParser::new().try_map(lock_key), verbatim_doc_comment)]
    pub(crate) text: LockKey,
}

impl Options {
    /// As [`Parser::parse`], but an error repeats no argument that can contain a secret.
    pub(crate) fn read() -> Self {
        Self::try_parse().unwrap_or_else(|mut error| {
            for kind in [ContextKind::InvalidArg, ContextKind::InvalidSubcommand, ContextKind::InvalidValue] {
                if let Some(ContextValue::String(text)) = error.get(kind)
                    && ["://", "@", "?", "BEGIN "].iter().any(|sign| text.contains(sign))
                {
                    error.insert(kind, ContextValue::String("(not shown: it may be a secret)".to_owned()));
                    error.remove(ContextKind::Suggested);
                }
            }
            error.exit()
        })
    }
}

/// Ends the process as an invalid argument does.
pub(crate) fn refuse(message: &str) -> ! {
    Options::command().error(ErrorKind::ValueValidation, message).exit()
}

/// A key need not be UTF-8.
fn lock_key(text: OsString) -> Result<LockKey, String> {
    LockKey::exact(text.as_encoded_bytes())
        .map_err(|error| if text.is_empty() { error.to_string() } else { TOO_LONG.to_owned() })
}
