//! No example prints a secret, even if it is given in the wrong place.

use test_support::tls::Certificates;

use super::{command, failure, output};

/// The forms in which deployment tools pass a key, and what the error says about each.
fn forms(pem: &str) -> [(String, &'static str); 5] {
    let body: String = pem.lines().filter(|line| !line.starts_with('-')).collect();
    [
        (pem.to_owned(), "contains PEM text"),
        (pem.trim().to_owned(), "contains PEM text"),
        (format!("\"{}\"", pem.replace('\n', "\\n")), "contains PEM text"),
        (format!("{body}\n"), "must be the path"),
        (body, "must be the path"),
    ]
}

fn check_lacks(pem: &str, text: &str) {
    let body = pem.lines().filter(|line| !line.starts_with('-') && line.len() >= 16);
    assert!(body.clone().count() > 0 && body.into_iter().all(|line| !text.contains(&line[..16])), "{text}");
}

#[tokio::test]
async fn private_key_passed_instead_of_a_path_is_not_shown_in_errors_or_help() {
    let files = Certificates::new();
    let pem = String::from_utf8(files.read("client.key")).unwrap();
    let options = [("REDIS_KEY", "--redis-key"), ("REDIS_CERT", "--redis-cert"), ("REDIS_CA", "--redis-ca")];
    let example = || {
        let mut example = command("orders");
        example.env("REDIS_URL", "rediss://127.0.0.1:1/");
        example.env("REDIS_CERT", files.path("client.pem")).env("REDIS_KEY", files.path("client.key"));
        example
    };
    for (variable, option) in options {
        for (value, cause) in forms(&pem) {
            check_lacks(&pem, &output(example().env(variable, &value).arg("--help")).await.concat());
            for error in [
                failure(example().env(variable, &value)).await,
                failure(example().args([option, &value])).await,
            ] {
                check_lacks(&pem, &error);
                assert!(error.contains(option) && error.contains(cause), "{error}");
            }
        }
    }
}

#[tokio::test]
async fn password_in_an_invalid_url_is_not_shown_in_errors_or_help() {
    for example in ["leader", "worker", "stampede", "orders"] {
        let mut example = command(example);
        example.env("REDIS_URL", "redis://shop:hunter2@127.0.0.1:port/\n");
        let error = failure(&mut example).await;
        assert!(error.contains("Redis URL") && !error.contains("ConfigError"), "{error}");
        let help = output(example.arg("--help")).await.concat();
        assert!(!error.contains("hunter2") && !help.contains("hunter2"), "{error}\n{help}");
    }
}
