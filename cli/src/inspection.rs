//! Reads the page of an instance's `InspectService`, for `locks hot` and `locks list --inspect`.

use std::collections::HashMap;
use std::error::Error;
use std::iter::successors;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine};
use futures_util::future::join_all;
use http_body_util::{BodyExt, Empty};
use hyper::body::Bytes;
use hyper::header::AUTHORIZATION;
use hyper::{Request, Uri};
use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioExecutor;
use percent_encoding::percent_decode_str;
use serde_json::Value;
use tokio::time::timeout;
use tower_redis_lock::store::OwnerToken;

use crate::digest::Digest;
use crate::escapes::unescaped;
use crate::options::refuse;
use crate::output::{errln, outln};
use crate::text::{shown, shown_key};
use crate::{Result, Status};

/// For all requests to one instance, including DNS. The page needs no Redis, so only a process that
/// is frozen or overloaded takes this long. `--help` states it.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Where the guide and the examples mount the page.
const USUAL_PATH: &str = "/debug/locks";

/// How many digits of a token an instance shows.
const TOKEN_SHOWN: usize = 8;

/// What an instance says about a lock that it holds.
pub(crate) struct Inspected {
    /// The digest or the key, as the instance's log shows it.
    pub(crate) logged: String,
    pub(crate) held_for: Duration,
}

/// How long the instances have held their locks.
#[derive(Default)]
pub(crate) struct Ages {
    by_token: HashMap<String, Inspected>,
    /// Why some ages are missing.
    gaps: Vec<String>,
    /// The instances that did not report all of their locks.
    pub(crate) incomplete: Vec<String>,
}

impl Ages {
    /// Asks all instances concurrently.
    pub(crate) async fn ask(instances: &[String]) -> Self {
        let mut ages = Self::default();
        let ask = async |text: &String| match url(text) {
            Ok(url) => (name_of(&url), inspection(url).await),
            Err(error) => ("(invalid URL)".to_owned(), Err(error)),
        };
        for (name, page) in join_all(instances.iter().map(ask)).await {
            match page {
                Ok(page) => ages.add(&name, &page),
                Err(error) => ages.add_gap(&name, error.to_string()),
            }
        }
        ages
    }

    fn add_gap(&mut self, name: &str, reason: String) {
        self.incomplete.push(name.to_owned());
        self.gaps.push(reason);
    }

    fn add(&mut self, name: &str, page: &Value) {
        let entry = |lock: &Value| {
            let token = lock["token"].as_str()?.get(..TOKEN_SHOWN)?;
            let held_for = Duration::from_millis(lock["held_ms"].as_u64()?);
            Some((token.to_owned(), Inspected { logged: digest_or_key(lock["key"].as_str()?), held_for }))
        };
        let held = page["held"].as_array().map(Vec::as_slice).unwrap_or_default();
        self.by_token.extend(held.iter().filter_map(entry));
        if let Some(total) = page["held_total"].as_u64().filter(|&total| total > held.len() as u64) {
            self.add_gap(name, format!("{name} shows only the {} oldest of its {total} locks", held.len()));
        }
    }

    pub(crate) fn of(&self, token: &OwnerToken, digest: &Digest) -> Option<&Inspected> {
        let lock = self.by_token.get(token.as_str().get(..TOKEN_SHOWN)?)?;
        // Among 100,000 locks, two tokens can begin with the same digits.
        Digest::parse(&lock.logged).is_none_or(|logged| logged.covers(digest)).then_some(lock)
    }

    pub(crate) fn warn_of_gaps(&self) {
        for gap in &self.gaps {
            errln!("warning: HELD FOR lacks locks of an instance: {gap}");
        }
    }
}

pub(crate) async fn hot(text: &str) -> Result<Status> {
    let page = inspection(url(text).unwrap_or_else(|error| refuse(&error.to_string()))).await?;
    outln!("{:>6}  {:16}  LOCK", "COUNT", "DIGEST");
    for (lock, keys) in page["hot_keys"].as_object().into_iter().flatten() {
        for hot in keys.as_array().into_iter().flatten() {
            let (count, key) = (hot["count"].as_u64(), hot["key"].as_str().unwrap_or_default());
            let (key, lock) = (digest_or_key(key), shown(lock.as_bytes()));
            outln!("{:>6}  {key:16}  {lock}", count.unwrap_or_default());
        }
    }
    Ok(Status::Complete)
}

/// With `KeyDisplay::Plain`, the page has a key instead of a digest, with the escapes of a log.
fn digest_or_key(text: &str) -> String {
    shown_key(&unescaped(text.as_bytes()))
}

/// The page of an instance.
async fn inspection(url: Uri) -> Result<Value> {
    let name = name_of(&url);
    let page = timeout(TIMEOUT, find_page(url)).await;
    page.map_err(|_| format!("cannot read {name}: no answer within {TIMEOUT:?}"))?
}

/// Reads a URL, which may lack `http://`. The error does not repeat it, because of its password.
fn url(text: &str) -> Result<Uri> {
    let text = text.trim().trim_matches(['"', '\'']);
    let text = match text.split_once("://").filter(|(scheme, _)| scheme.chars().all(char::is_alphabetic)) {
        Some((scheme, rest)) if scheme.eq_ignore_ascii_case("http") => format!("http://{rest}"),
        Some(_) => {
            return Err(
                "only http:// is supported for an instance, not https:// or another scheme: give the \
                instance's own port instead of a proxy with TLS, or forward that port, as with ssh -L"
                    .into(),
            );
        }
        None => format!("http://{text}"),
    };
    let url: Uri = text.parse().map_err(|error| {
        format!("the URL of an instance is invalid ({error}): write it as 10.0.0.7:3000{USUAL_PATH}")
    })?;
    // If a password contains `/`, `?` or `#`, its beginning is taken for the host and the port.
    if text.matches('@').count() > url.authority().map_or(0, |start| start.as_str().matches('@').count()) {
        return Err("the URL of an instance has an @ after its host: write / ? # @ in a password or a \
            query as %2F %3F %23 %40"
            .into());
    }
    Ok(url)
}

/// The URL without the two places that may contain a password: before its host, and in its query.
fn name_of(url: &Uri) -> String {
    let host = url.authority().and_then(|authority| authority.as_str().rsplit('@').next());
    format!("{}{}", host.unwrap_or_default(), url.path())
}

/// The value of the header `Authorization`, if the URL has a user or a password.
fn basic_login(url: &Uri) -> Option<String> {
    let (login, _) = url.authority()?.as_str().rsplit_once('@')?;
    let login = if login.contains(':') { login.to_owned() } else { format!("{login}:") };
    Some(format!("Basic {}", BASE64_STANDARD.encode(Vec::from_iter(percent_decode_str(&login)))))
}

/// If the URL has no path, the page can be at the root or at the usual path.
async fn find_page(url: Uri) -> Result<Value> {
    let page = page_at(&url).await;
    if page.is_ok() || url.path() != "/" {
        return page;
    }
    let query = url.query().map(|query| format!("?{query}")).unwrap_or_default();
    let mut usual = url.into_parts();
    usual.path_and_query = Some(format!("{USUAL_PATH}{query}").parse()?);
    page_at(&Uri::from_parts(usual)?).await
}

async fn page_at(url: &Uri) -> Result<Value> {
    let name = name_of(url);
    let unreadable = |error: &(dyn Error + 'static)| {
        // hyper's own message names only the step that has failed.
        let cause = successors(Some(error), |&error| error.source()).last();
        format!("cannot read {name}: {}", cause.unwrap_or(error))
    };
    let client = Client::builder(TokioExecutor::new()).build_http::<Empty<Bytes>>();
    let mut request = Request::get(url);
    if let Some(login) = basic_login(url) {
        request = request.header(AUTHORIZATION, login);
    }
    let response = client.request(request.body(Empty::new())?).await.map_err(|error| unreadable(&error))?;
    if !response.status().is_success() {
        return Err(format!("{name} answers {}", response.status()).into());
    }
    let body = response.into_body().collect().await.map_err(|error| unreadable(&error))?;
    match serde_json::from_slice::<Value>(&body.to_bytes()) {
        Ok(page) if page["held"].is_array() => Ok(page),
        _ => Err(format!("{name} is not the page of an InspectService").into()),
    }
}
