use super::*;

fn check(url: &str, message: &str) {
    let Err(error) = parse(url) else { panic!("{url} was accepted") };
    assert!(error.to_string().starts_with(message), "{url}: {error}");
    assert!(!format!("{error:?}").contains("secret"), "{url}: {error:?}");
}

#[test]
fn invalid_url_error_names_the_invalid_part_of_the_url() {
    check("localhost:6379", "scheme of the Redis URL must be redis://");
    check("", "Redis URL is empty");
    check(" \"\"\n", "Redis URL is empty");
    check("http://:secret@localhost/", "scheme");
    check("redis://:secret@localhost:99999/", "port");
    check("redis://:secret@localhost:secret/", "port");
    check("redis://:secret@/", "host");
    check("redis://", "host");
    check("redis://:secret@0.0.0.0/", "host");
    check("redis://:secret@localhost/secret", "database");
    check("redis://:secret@host:tcp://10.0.0.1:6379", "port");
    check("redis://host:tcp://10.0.0.1:6379/0", "port");
    check("redis+sentinel://host:tcp://10.0.0.1:26379/name", "port");
    check("redis://tcp://10.0.0.1:6379", "host");
    check("redis://redis://localhost", "host");
    check("redis://localhost/0?protocol=secret", "protocol");
    check("redis://localhost/?db=3", "options of the Redis URL cannot select the database");
    check("redis://localhost/?secret=3", "options");
    check("unix:///run/redis.sock?database=3", "options");
    check("redis+sentinel://h1/name?db=3", "options");
    check("redis+sentinel://h1/name?sentinel_user=secret", "options");
    check("redis-cluster://h1?timeout=3", "options");
    for url in ["redis://:sec#ret@localhost/", "redis://:sec/ret@localhost/", "redis://u:sec?ret@localhost/"]
    {
        let Err(error) = parse(url) else { panic!("{url} was accepted") };
        assert!(error.to_string().contains("/ as %2F, ? as %3F, # as %23"), "{url}: {error}");
    }
    check("redis+sentinel://:secret@h1,h2", "master name");
    check("redis+sentinel://:secret@h1,:7/name", "host");
    check("redis+sentinel://:secret@h1,h2:secret/name", "port");
    check("redis+sentinel://:secret@h1/name/secret", "database");
    check("redis-cluster://:secret@h1,:7", "host");
    check("redis-cluster://:secret@h1,h2:secret", "port");
    check("redis-cluster://:secret@h1,h2/1", "database");
    if !super::HAS_TLS {
        check("rediss-cluster://:secret@localhost/", "scheme of the Redis URL asks for TLS");
        check("rediss://:secret@localhost/", "scheme of the Redis URL asks for TLS");
    }
}

/// Parses `url`, and describes its topology, addresses and login in one line that tests can
/// compare.
fn meaning(url: &str) -> String {
    let Location { hosts, topology } = parse(url).unwrap_or_else(|error| panic!("{url:?}: {error}"));
    let user = |login: &RedisConnectionInfo| {
        format!("{}:{}/{}", login.username().unwrap_or(""), login.password().unwrap_or(""), login.db())
    };
    let topology = match topology {
        Topology::One => "one".to_owned(),
        Topology::Cluster => "cluster".to_owned(),
        Topology::Sentinel { name, login } => format!("{name} by {}", user(&login)),
    };
    let addresses: Vec<_> = hosts.iter().map(|host| host.addr().to_string()).collect();
    format!("{topology} at {} as {}", addresses.join(" "), user(hosts[0].redis_settings()))
}

#[test]
fn url_with_quotes_whitespace_or_a_bom_parses_like_the_clean_url() {
    for (url, expected) in [
        ("redis://localhost", "one at localhost:6379 as :/0"),
        ("redis://u:p@[::1]:7000/3?protocol=resp3", "one at ::1:7000 as u:p/3"),
        ("valkey://u:p%40@@h/3?family=0&ssl=False", "one at h:6379 as u:p@@/3"),
        #[cfg(unix)]
        ("unix:///run/redis.sock?db=1", "one at /run/redis.sock as :/1"),
        ("redis-cluster://u:p%2C@h1,[::1]:5?protocol=resp3", "cluster at h1:6379 ::1:5 as u:p,/0"),
        ("redis-sentinel://h1:7/1#shop", "shop by :/0 at h1:7 as :/1"),
        ("redis+sentinel://h1/shop@eu", "shop@eu by :/0 at h1:26379 as :/0"),
        (
            "redis+sentinel://u:p%2C@h1,[::1]:5,h3:6379/shop/2?sentinel_username=s&sentinel_password=Q%26@",
            "shop by s:Q&@/0 at h1:26379 ::1:5 h3:6379 as u:p,/2",
        ),
    ] {
        let (scheme, rest) = url.split_once(':').expect("a scheme");
        for pasted in [
            url.to_owned(),
            format!("{url}\r\n"),
            format!("\u{feff} {url} "),
            format!("\"{url}\"\n"),
            format!("'{url}'"),
            url.replace(',', ", "),
            format!("{}:{rest}", scheme.to_uppercase()),
        ] {
            assert_eq!(meaning(&pasted), expected, "{pasted:?}");
        }
    }
}

#[test]
fn url_in_the_syntax_of_another_client_is_refused_with_the_correct_syntax_as_a_hint() {
    for (url, advice) in [
        ("redis://localhost,password=secret=,ssl=False", "redis://:password@host"),
        ("localhost:6380,password=secret=,ssl=True", "rediss://:password@host"),
        ("redis+sentinel://:P@secret#1@host/m", "%23"),
        ("redis://:/secret@host", "%2F"),
        ("redis://user:/secret@host", "%2F"),
        ("redis://host?ssl=true", "rediss://"),
        ("redis://host?ssl_cert_reqs=none", "#insecure"),
        ("redis://host?password=secret", "user:password@host"),
        ("redis://h1:1,h2:2", "redis-cluster://"),
        ("redis-cluster://h1:1,redis://h2:2", "a single cluster or sentinel scheme"),
    ] {
        let Err(error) = parse(url) else { panic!("{url} was accepted") };
        assert!(error.rule().contains(advice) && !error.to_string().contains("secret"), "{url}: {error}");
    }
}

#[cfg(any(feature = "tls-rustls-ring", feature = "tls-rustls-aws-lc"))]
#[test]
fn only_the_insecure_url_fragment_disables_tls_verification() {
    for (url, expected) in [
        ("rediss://h/#insecure", true),
        ("rediss-cluster://h,i#insecure", true),
        ("rediss+sentinel://h/m#insecure", true),
        ("rediss+sentinel://h/0#insecure", false),
        ("rediss://h/?ssl=true&ssl_cert_reqs=required", false),
    ] {
        for host in parse(url).expect(url).hosts {
            assert!(
                matches!(host.addr(), redis::ConnectionAddr::TcpTls { insecure, .. } if *insecure == expected),
                "{url}"
            );
        }
    }
    check("rediss://h/?ssl_cert_reqs=none", "options");
}
