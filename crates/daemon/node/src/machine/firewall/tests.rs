use serde_json::json;

use super::*;

/// A ruleset as `nft -j` writes it: one table with a chain `forward` at that hook, and the chain `more`.
fn ruleset(policy: &str, forward: &[Value], more: &[Value]) -> Value {
    let mut objects = vec![
        json!({"metainfo": {"version": "1.0.6"}}),
        json!({"table": {"family": "inet", "name": "t"}}),
        json!({"set": {"family": "inet", "table": "t", "name": "jobs", "elem": [{"prefix": {"addr": "10.77.0.0", "len": 16}}]}}),
        json!({"chain": {"family": "inet", "table": "t", "name": "more"}}),
        json!({"chain": {"family": "inet", "table": "t", "name": "forward", "type": "filter", "hook": "forward", "policy": policy}}),
    ];
    for (chain, rules) in [("forward", forward), ("more", more)] {
        for (handle, expr) in rules.iter().enumerate() {
            objects.push(
                json!({"rule": {"family": "inet", "table": "t", "chain": chain, "handle": handle, "expr": expr}}),
            );
        }
    }
    json!({ "nftables": objects })
}

fn is(left: Value, right: Value) -> Value {
    json!({"match": {"op": "==", "left": left, "right": right}})
}

fn respected(ruleset: &Value) -> Vec<Obstacle> {
    obstacles_in(ruleset, [10, 77, 0, 5].into(), &["eth0".into()], Firewall::Respect)
}

fn causes(ruleset: &Value) -> Vec<String> {
    assert_eq!(obstacles_in(ruleset, [10, 77, 0, 5].into(), &["eth0".into()], Firewall::Bypass), []);
    respected(ruleset).into_iter().map(|obstacle| obstacle.finding.what).collect()
}

#[test]
fn the_rule_that_drops_is_named() {
    let state = |states| is(json!({"ct": {"key": "state"}}), states);
    let device = |key: &str| is(json!({"meta": { "key": key }}), json!("mig*"));
    let [accept, drop] = ["accept", "drop"].map(|verdict| json!({ verdict: null }));
    let established = json!([state(json!({"set": ["established", "related"]})), accept]);
    let policy = "the policy of chain forward in table inet t drops packets of jobs";
    let port = is(json!({"payload": {"protocol": "tcp", "field": "dport"}}), json!(22));

    assert_eq!(causes(&ruleset("accept", &[], &[])), [""; 0]);
    assert_eq!(causes(&ruleset("drop", &[], &[])), [policy]);
    assert_eq!(causes(&ruleset("drop", &[established.clone(), json!([port, accept])], &[])), [policy]);
    let is_certain = |rules: &[Value]| respected(&ruleset("drop", rules, &[]))[0].breaks_connections;
    assert!(is_certain(std::slice::from_ref(&established)));
    assert!(!is_certain(&[established.clone(), json!([port, accept])]), "clients of that port may pass");
    let for_jobs = [json!([device("iifname"), accept]), json!([device("oifname"), accept])];
    assert_eq!(causes(&ruleset("drop", &for_jobs, &[])), [""; 0]);
    let invalid = json!([state(json!("invalid")), json!({"counter": {"packets": 0}}), drop]);
    assert_eq!(
        causes(&ruleset("accept", &[established.clone(), invalid], &[])),
        ["rule 1 of chain forward in table inet t drops packets of jobs"]
    );

    // Through a jump to another chain, a set and a verdict map.
    let destination = json!({"payload": {"protocol": "ip", "field": "daddr"}});
    let jump = json!([{"jump": {"target": "more"}}]);
    let reject = json!([is(destination.clone(), json!("@jobs")), {"reject": null}]);
    assert_eq!(
        causes(&ruleset("accept", std::slice::from_ref(&jump), &[reject])),
        ["rule 0 of chain more in table inet t drops packets of jobs"]
    );
    let other = json!([{"match": {"op": "!=", "left": destination, "right": {"prefix": {"addr": "10.77.0.0", "len": 16}}}}, drop]);
    assert_eq!(causes(&ruleset("accept", &[jump], &[other])), [""; 0]);
    let map =
        json!([{"vmap": {"key": {"ct": {"key": "state"}}, "data": {"set": [["established", accept], ["new", drop]]}}}]);
    assert_eq!(
        causes(&ruleset("accept", &[map], &[])),
        ["rule 0 of chain forward in table inet t drops packets of jobs"]
    );
}
