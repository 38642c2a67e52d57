//! Names that a job or a user has chosen stay text in tables, messages, logs and remedies.

use tests::Fixture;
use tests::fixture::text;

const HOSTILE: &str = "a\x1b[2K\r\u{9b}\nforged";

#[test]
fn no_output_has_a_jobs_control_characters_or_a_line_of_its_own() {
    let fixture = Fixture::new();
    let script = r#"d="/srv/$0"; mkdir "$d"; : >"$d/old"; cp /bin/sleep "$d/$0"; exec 3>"$d/new"; echo ready; exec "$d/$0" 1000"#;
    let _ =
        fixture.migd_output("A", &["run", "-d", "--name=app", "--stop-timeout=0", "--", "sh", "-c", script, HOSTILE]);
    fixture.wait_for_log("A", "app", "ready");
    let commands =
        ["move app B --dry-run", "move app B", "drain A --dry-run", "inspect app", "ps", "doctor", "history"];
    let mut lines = Vec::from_iter(commands.map(|line| Vec::from_iter(line.split(' '))));
    lines.extend([vec!["inspect", "--json", "app"], vec!["run", "--rm", HOSTILE], vec!["logs", HOSTILE]]);
    let said = |arguments: &Vec<&str>| {
        let output = fixture.try_migd("A", arguments);
        format!("{arguments:?}\n{}{}", text(&output.stdout), text(&output.stderr))
    };
    let all = String::from_iter(lines.iter().map(said)) + &fixture.state_logs();
    assert!(all.contains("a?[2K???forged"), "{all}");
    let is_wrong = |line: &&str| line.contains(char::is_control) || line.starts_with("forged");
    assert_eq!(Vec::from_iter(all.split('\n').filter(is_wrong)), [""; 0]);
}

#[test]
fn a_remedy_quotes_its_path() {
    let fixture = Fixture::with_nodes(1);
    fixture.sh("A", "mkdir -p '/srv/my $data/sub'");
    let _ = fixture
        .migd_output("A", &["run", "-d", "--name=db", "--stop-timeout=0", "-v", "/srv/my $data", "sleep", "1000"]);
    let said = text(&fixture.try_migd("A", &["volume", "convert", "db", "/srv/my $data/sub"]).stderr);
    assert!(said.contains("migd volume convert db '/srv/my $data'\n"), "{said}");
}
