//! Debian's Prometheus scrapes a lab during migrations (`make monitoring`).

use std::collections::BTreeSet;
use std::process::Command;

use serde_json::Value;
use tests::cli::expect;
use tests::fixture::{Process, REDIS, REDIS_PORT, text};
use tests::load::redis;
use tests::wait::eventually;
use tests::{Fixture, Load};

use super::metrics::{PACKAGED, endpoint, promtool, scrape};

/// The address of Prometheus, in the client's namespace.
const LISTEN: &str = "127.0.0.1:9090";

fn start(fixture: &Fixture) -> Process {
    let (a, b, file) = (endpoint(fixture, "A"), endpoint(fixture, "B"), fixture.path("prometheus.yml"));
    let configuration = format!(
        "global: {{scrape_interval: 1s, evaluation_interval: 1s}}\n\
         rule_files: ['{PACKAGED}/alerts.yml']\n\
         scrape_configs: [{{job_name: migd, static_configs: [{{targets: ['{a}', '{b}']}}]}}]\n"
    );
    std::fs::write(&file, configuration).expect("it is writable");
    promtool(&format!("check config {file}"));
    let options =
        ["--config.file", &file, "--storage.tsdb.path", &fixture.path("data"), "--web.listen-address", LISTEN];
    fixture.start_in_client(&[&["prometheus", "--log.level=error"], &options[..]].concat())
}

/// The series that a query returns, of which one at least must have a number.
fn query(fixture: &Fixture, expression: &str) -> Result<Vec<Value>, String> {
    let mut command = Command::new("promtool");
    command.args(["query", "instant", "--format=json", &format!("http://{LISTEN}"), expression]);
    let output = fixture.client().run(|| command.output()).expect("promtool starts");
    let series: Vec<Value> = serde_json::from_slice(&output.stdout).unwrap_or_default();
    match series.iter().any(|series| series["value"][1] != "NaN") {
        true => Ok(series),
        false => Err(format!("no data for {expression}: {}{}", text(&output.stdout), text(&output.stderr))),
    }
}

/// The dashboard's queries, with the values that Grafana would give their variables.
fn dashboard_queries() -> Vec<String> {
    let dashboard = std::fs::read(format!("{PACKAGED}/dashboard.json")).expect("the dashboard");
    let dashboard: Value = serde_json::from_slice(&dashboard).expect("JSON");
    let list = |value: &Value| value.as_array().cloned().unwrap_or_default();
    let targets = list(&dashboard["panels"]).into_iter().flat_map(|panel| list(&panel["targets"]));
    let of_panels = targets.map(|target| target["expr"].as_str().expect("a query").to_owned());
    let of_variables = list(&dashboard["templating"]["list"]).into_iter().filter_map(|variable| {
        let (series, label) = variable["query"].as_str()?.strip_prefix("label_values(")?.rsplit_once(", ")?;
        Some(format!("{series} unless on ({}) vector(1)", label.trim_end_matches(')')))
    });
    let values = [("$node", ".*"), ("$name", ".*"), ("$__rate_interval", "5m")];
    let substitute = |query| values.iter().fold(query, |query: String, (name, value)| query.replace(name, value));
    of_panels.chain(of_variables).map(substitute).collect()
}

#[test]
#[ignore = "slow: waits for scrapes"]
fn prometheus_has_data_for_the_dashboard_and_the_alerts() {
    let mut fixture = Fixture::new();
    fixture.lab.serve_metrics().expect("the daemons restart");
    let _prometheus = start(&fixture);
    let health = ["run", "-d", "--wait", "--name", "redis", "--health-tcp", "6379"];
    let standby = ["-v", "data:/srv/data", "--standby", "auto", "--allow-stale", "5m", "--failover", "auto", "--"];
    expect(&fixture, "A", &[&health[..], &standby, &REDIS].concat(), 0);
    let server = (fixture.lab.jobs("A").expect("the jobs")[0].address, REDIS_PORT).into();
    let load = Load::start(|| fixture.client(), 2, move |number, shared: &_| redis(server, number + 1, shared));
    eventually(|| query(&fixture, "sum(up) == 2"));
    fixture.back_and_forth("redis", 3, |moved| {
        load.must_progress();
        eventually(|| {
            query(&fixture, &format!("migd_job_up{{node='{}'}} and on () count(migd_job_up) == 1", moved.summary.to))
        });
    });
    eventually(|| query(&fixture, "sum(migd_migrations_total{outcome='moved'}) == 6"));
    eventually(|| query(&fixture, "sum(migd_migration_downtime_seconds_count) == 6"));

    let queries = dashboard_queries();
    assert!(queries.len() > 20, "{queries:?}");
    for expression in &queries {
        println!("{} series: {expression}", eventually(|| query(&fixture, expression)).len());
    }
    assert_eq!(query(&fixture, "min_over_time(up[1h]) == 1").map(|series| series.len()), Ok(2), "a scrape failed");
    let scraped = scrape(&fixture, "A", &["migd_job_memory_bytes", "migd_job_standby_age_seconds"]);
    load.stop().unwrap_or_else(|errors| panic!("{errors}"));

    fixture.lab.kill_daemon("B").expect("it runs");
    eventually(|| query(&fixture, "ALERTS{alertname='MigdDaemonDown'}"));
    eventually(|| query(&fixture, "ALERTS{alertname='MigdNodeUnreachable', peer='B'}"));
    let scraped = scraped + &scrape(&fixture, "A", &["migd_peer_down"]);
    std::fs::write(fixture.path("metrics"), scrape(&fixture, "A", &[])).expect("it is writable");
    promtool(&format!("check metrics < {}", fixture.path("metrics")));
    let names = |text: &str| -> BTreeSet<String> {
        let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
        words.filter(|word| word.starts_with("migd_")).map(str::to_owned).collect()
    };
    let used = names(&std::fs::read_to_string(format!("{PACKAGED}/alerts.yml")).expect("the rules"));
    assert!(used.is_subset(&names(&scraped)), "the rules use {used:?}");
}
