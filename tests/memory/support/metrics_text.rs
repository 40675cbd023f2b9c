use test_support::metrics_text::Metrics;

const TEXT: &str = r#"
# HELP a_total Counts.
# TYPE a_total counter
a_total{lock="orders",outcome="acquired"} 3
a_total{lock="orders",outcome="error"} 1 1700000000000
a_total{lock="odd \"}\\\n",outcome="error"} 0.5
plain 7
big_bucket{le="+Inf"} +Inf
"#;

#[test]
fn metric_values_are_looked_up_by_name_and_labels() {
    let metrics = Metrics::parse(TEXT);
    assert_eq!(metrics.value("plain", &[]), 7.0);
    assert_eq!(metrics.value("a_total", &[("outcome", "acquired")]), 3.0);
    assert_eq!(metrics.value("a_total", &[("lock", "odd \"}\\\n")]), 0.5);
    assert_eq!(metrics.value("big_bucket", &[("le", "+Inf")]), f64::INFINITY);
    assert_eq!(metrics.sum("a_total", &[("outcome", "error")]), 1.5);
    assert_eq!(metrics.sum("absent", &[]), 0.0);
    assert_eq!(metrics.series(), 5);
    assert_eq!(metrics.non_zero("plain"), ["{} 7"]);
}

#[test]
#[should_panic(expected = "one series")]
fn value_of_a_missing_series_panics() {
    Metrics::parse(TEXT).value("a_total", &[("outcome", "contended")]);
}

#[test]
#[should_panic(expected = "not a line")]
fn malformed_line_panics() {
    Metrics::parse("a_total{lock=\"open");
}
