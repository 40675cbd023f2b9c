//! Which prefixes a locker accepts.

use test_support::doubles::key;
use tower_redis_lock::{KeeperMode, Locker, LockerBuilder, MemoryStore};

fn builder(prefix: &[u8]) -> LockerBuilder {
    Locker::builder(MemoryStore::new(), prefix).keeper(KeeperMode::Task)
}

#[tokio::test]
async fn prefix_of_letters_digits_separators_or_a_hash_tag_is_accepted() {
    let separators = ["", "shop", "shop-eu_1.v2/prod:", "shop|prod|", "@acme/shop:", "env=prod:", "v1+2:"];
    let tags = ["{shop}:", "locks:{shop:prod}:", "{a}{b}"];
    // The last three have combining marks.
    let scripts = ["müller:", "магазин:", "商店:", "متجر٣:", "mu\u{308}ller:", "हिन्दी:", "ร้านค้า:"];
    for prefix in separators.into_iter().chain(tags).chain(scripts) {
        builder(prefix.as_bytes()).build().expect(prefix);
    }
}

#[tokio::test]
async fn prefix_with_a_stray_character_is_refused_unless_any_prefix_is_allowed() {
    let comments = [("shop:#prod", '#'), ("shop: # prod", ' '), ("shop:;prod", ';'), ("shop:\t", '\t')];
    let quotes = [("\"shop:\"", '"'), ("'shop:'", '\''), ("“shop:”", '“'), ("shop:,", ',')];
    let invisible =
        [("shop:\n", '\n'), ("shop:\r", '\r'), ("\u{feff}a:", '\u{feff}'), ("a\u{200b}:", '\u{200b}')];
    let unfilled = [("${ENV}:", '$'), ("%ENV%:", '%'), ("<env>:", '<'), ("shop:*", '*')];
    let braces = [("{{env}}:", '{'), ("shop:{}:", '}'), ("shop:prod}", '}'), ("{shop:", '{')];
    for (prefix, stray) in [comments, quotes, invisible, unfilled, braces].concat() {
        let error = builder(prefix.as_bytes()).build().expect_err(prefix).to_string();
        assert!(error.starts_with(&format!("prefix {prefix:?} contains {stray:?}")), "{error}");
        assert!(error.contains("Locker::builder(store, prefix).allow_any_prefix()"), "{error}");

        let locker = builder(prefix.as_bytes()).allow_any_prefix().build().unwrap();
        let guard = locker.acquire_unsupervised(&key("k")).await.unwrap();
        assert!(guard.held().key().as_bytes().starts_with(prefix.as_bytes()));
    }
    builder(b"shop\xff:").build().unwrap_err();
}
