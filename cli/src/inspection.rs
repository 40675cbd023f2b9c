//! Reads the page of an instance's `InspectService`, for `locks hot` and `locks list --inspect`.

use std::collections::HashMap;
use std::error::Error;
use std::iter::successors;
use std::time::Duration;

use http_body_util::{BodyExt, Empty};
use hyper::Uri;
use hyper::body::Bytes;
use hyper::http::uri::InvalidUri;
use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioExecutor;
use serde_json::Value;

use crate::Result;
use crate::escapes::unescaped;
use crate::output::outln;
use crate::text::{shown, shown_key};

/// Where the guide and the examples mount the page.
const USUAL_PATH: &str = "/debug/locks";

/// Reads a URL, which may lack `http://`.
pub(crate) fn url(text: &str) -> std::result::Result<Uri, InvalidUri> {
    let text = text.trim();
    let has_scheme =
        text.split_once("://").is_some_and(|(scheme, _)| scheme.chars().all(char::is_alphabetic));
    if has_scheme { text.parse() } else { format!("http://{text}").parse() }
}

/// How many digits of a token an instance shows.
pub(crate) const TOKEN_SHOWN: usize = 8;

/// The digest of each lock of an instance, and how long it is held, by the beginning of its token.
pub(crate) async fn ages_at(url: Uri) -> Result<HashMap<String, (String, Duration)>> {
    let page = inspection(url).await?;
    let age = |lock: &Value| {
        let token = lock["token"].as_str()?.get(..TOKEN_SHOWN)?;
        let held_for = Duration::from_millis(lock["held_ms"].as_u64()?);
        Some((token.to_owned(), (digest_or_key(lock["key"].as_str()?), held_for)))
    };
    Ok(page["held"].as_array().into_iter().flatten().filter_map(age).collect())
}

pub(crate) async fn hot(url: Uri) -> Result<()> {
    let page = inspection(url).await?;
    outln!("{:>6}  {:16}  LOCK", "COUNT", "DIGEST");
    for (lock, keys) in page["hot_keys"].as_object().into_iter().flatten() {
        for hot in keys.as_array().into_iter().flatten() {
            let (count, key) = (hot["count"].as_u64(), hot["key"].as_str().unwrap_or_default());
            let (key, lock) = (digest_or_key(key), shown(lock.as_bytes()));
            outln!("{:>6}  {key:16}  {lock}", count.unwrap_or_default());
        }
    }
    Ok(())
}

/// With `KeyDisplay::Plain`, the page has a key instead of a digest, with the escapes of a log.
fn digest_or_key(text: &str) -> String {
    shown_key(&unescaped(text.as_bytes()))
}

/// The page at `url`. If the URL has no path, the page can be at the root or at the usual path.
async fn inspection(url: Uri) -> Result<Value> {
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
    // The URL may contain a password, before its host or in its query.
    let host = url.authority().and_then(|authority| authority.as_str().rsplit('@').next());
    let name = format!("{}{}", host.unwrap_or_default(), url.path());
    let client = Client::builder(TokioExecutor::new()).build_http::<Empty<Bytes>>();
    let response = client.get(url.clone()).await.map_err(|error| {
        // hyper's own message names only the step that has failed.
        let cause = successors(Some(&error as &dyn Error), |&error| error.source()).last();
        format!("cannot read {name}: {}", cause.unwrap_or(&error))
    })?;
    if !response.status().is_success() {
        return Err(format!("{name} answers {}", response.status()).into());
    }
    match serde_json::from_slice::<Value>(&response.into_body().collect().await?.to_bytes()) {
        Ok(page) if page["held"].is_array() => Ok(page),
        _ => Err(format!("{name} is not the page of an InspectService").into()),
    }
}
