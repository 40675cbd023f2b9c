//! `locks release`: releases a lock by its token.

use tower_redis_lock::store::{OwnerToken, Release};
use tower_redis_lock::{Holder, LockKey, Locker};

use crate::Result;
use crate::hint::show_command;
use crate::output::outln;
use crate::prefix::Prefix;
use crate::spellings::explain_free;
use crate::text::key_text;

pub(crate) async fn release(
    locker: &Locker,
    prefix: &Prefix,
    key: &LockKey,
    token: &str,
    yes: bool,
) -> Result<()> {
    let name = key_text(key);
    let holder = locker.holder(key).await?;
    match holder.as_ref().and_then(Holder::token) {
        Some(held) if is_beginning(token, held) => {
            let show = show_command(key);
            return Err(format!("this is only the beginning of the token: `{show}` prints all of it").into());
        }
        None if holder.is_none() => explain_free(locker, prefix, key).await,
        _ => {}
    }
    let token = OwnerToken::stored(token).ok_or("a token has 1 to 128 bytes")?;
    if !yes {
        let held = holder.is_some_and(|holder| holder.token() == Some(&token));
        let answer = format!(
            "{name} is {}held under this token. Nothing was changed: --yes deletes the key if the token \
             matches, even if the key holds another program's data",
            if held { "" } else { "not " }
        );
        outln!("{}", if held { answer } else { prefix.qualify(&answer) });
        return Ok(());
    }
    match locker.force_release(key, &token).await? {
        Release::Released => outln!("{name} is released. Its handler may still be running"),
        Release::Missing => outln!("{}", prefix.qualify(&format!("{name} was free already"))),
        _ => {
            let show = show_command(key);
            return Err(
                format!("{name} is held under another token, and stays held: `{show}` prints it").into()
            );
        }
    }
    Ok(())
}

/// Whether `given` was copied from `list` or a log, which show too little to release a lock.
fn is_beginning(given: &str, held: &OwnerToken) -> bool {
    let beginning = given.trim_start_matches("(finished) ").split('…').next().unwrap_or_default();
    let beginning = beginning.trim_matches(['"', '.']);
    given != held.as_str() && !beginning.is_empty() && held.as_str().starts_with(beginning)
}
