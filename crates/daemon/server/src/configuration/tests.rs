use super::*;

/// Expands a command line with a configuration, in which STATE stands for an empty directory.
fn expand_with(options: &str, text: &str, prepare: impl FnOnce(&Path)) -> anyhow::Result<Vec<String>> {
    let directory = tempfile::tempdir().unwrap();
    let state = directory.path().join("state");
    std::fs::create_dir(&state).unwrap();
    prepare(&state);
    let file = directory.path().join("migd.toml");
    let own = format!("state = {state:?}\ncontrol = {:?}\n", directory.path().join("run/control.sock"));
    std::fs::write(&file, own + text).unwrap();
    let line = format!("migd --node A daemon --config {} {options}", file.display());
    let line = line.split_whitespace().map(OsString::from).collect();
    let expanded = expand(line, 3)?.into_iter().skip(6).map(|option| option.into_string().unwrap());
    let elsewhere = ["--state=", "--control=", "--replicas=3"];
    Ok(expanded.filter(|option| !elsewhere.iter().any(|own| option.starts_with(own))).collect())
}

#[test]
fn the_command_line_wins_over_the_file() {
    let text =
        "create = true\nlisten = \"127.0.0.1\"\nprefix = \"10.1.0.0/16\"\nname = \"a\"\nlog = \"debug\"\nuplink = []";
    let all = expand_with("", text, |_| {}).unwrap();
    assert_eq!(all, ["--create", "--prefix=10.1.0.0/16", "--listen=127.0.0.1", "--log=debug", "--name=a"]);
    let line = "--name b --join=127.0.0.2";
    let some = expand_with(line, text, |_| {}).unwrap();
    assert_eq!(some, ["--name", "b", "--join=127.0.0.2", "--listen=127.0.0.1", "--log=debug"]);
    let uplinks = expand_with("", "join = \"127.0.0.2\"\nlisten = \"127.0.0.1\"", |_| {}).unwrap();
    assert_eq!(uplinks, ["--join=127.0.0.2", "--listen=127.0.0.1", "--uplink=lo"], "the device with the address");
}

#[test]
fn without_a_configuration_nothing_changes() {
    for line in ["migd daemon --listen 127.0.0.1 --create", "migd daemon", "migd daemon --config x --help"] {
        let line: Vec<_> = line.split(' ').map(OsString::from).collect();
        assert_eq!(expand(line.clone(), 1).unwrap(), line);
    }
}

#[test]
fn the_cluster_is_found_in_the_state_directory() {
    let text = "listen = \"127.0.0.1\"\nuplink = []\nprefix = \"10.1.0.0/16\"";
    let mode = |prepare: &dyn Fn(&Path)| expand_with("", text, prepare).map(|options| options[0].clone());
    let none = mode(&|_| {}).unwrap_err().to_string();
    assert!(none.contains("migd cluster init"), "{none}");
    let memory =
        |directory: &str, etcd: &str| format!(r#"{{"cluster": "c", "directory": "{directory}", "etcd": {etcd}}}"#);
    let member = |state: &Path| std::fs::write(state.join("cluster.json"), memory("10.99.0.1:7070", "null")).unwrap();
    assert_eq!(mode(&member).unwrap(), "--join=10.99.0.1:7070");
    let server = |state: &Path| {
        member(state);
        std::fs::write(state.join("directory.redb"), "").unwrap();
    };
    assert_eq!(mode(&server).unwrap(), "--create");
    let lost = |state: &Path| std::fs::write(state.join("cluster.json"), memory("127.0.0.1:7070", "null")).unwrap();
    assert_eq!(mode(&lost).unwrap(), "--create", "which then reports the lost store");
    let etcd = |state: &Path| {
        std::fs::write(state.join("cluster.json"), memory("10.99.0.1:7070", r#""etcd:http://h:2379""#)).unwrap();
    };
    let options = expand_with("", text, etcd).unwrap();
    assert_eq!(options[..2], ["--join=10.99.0.1:7070", "--store=etcd:http://h:2379"]);
    let chosen = |state: &Path| write_bootstrap_file(state, &["join = \"127.0.0.3\"".into()]).unwrap();
    assert_eq!(mode(&chosen).unwrap(), "--join=127.0.0.3");
    // The state of a manually started daemon.
    let earlier = |state: &Path| {
        let run = state.with_file_name("run");
        std::fs::create_dir(&run).unwrap();
        member(&run);
    };
    assert_eq!(mode(&earlier).unwrap(), "--join=10.99.0.1:7070");
}

#[test]
fn old_option_names_are_aliases() {
    let base = "create = true\nlisten = \"127.0.0.1\"\nuplink = []\n";
    let expand = |options: &str, text: &str| expand_with(options, &format!("{base}{text}"), |_| {});
    let old = expand("", "directory = \"etcd:http://h:2379\"\nreach = \"tunnel\"").unwrap();
    assert_eq!(old, ["--create", "--store=etcd:http://h:2379", "--listen=127.0.0.1", "--routing=tunnel"]);
    let overridden = expand("--reach=auto", "routing = \"tunnel\"").unwrap();
    assert_eq!(overridden, ["--reach=auto", "--create", "--listen=127.0.0.1"]);
    let twice = expand("", "reach = \"auto\"\nrouting = \"tunnel\"").unwrap_err().to_string();
    assert!(twice.contains("routing is set twice"), "{twice}");
}

#[test]
fn line_endings_and_byte_order_marks_change_nothing() {
    let text = "# a comment\ncreate = true\nlisten = \"127.0.0.1\"\nuplink = []\n";
    let clean = expand_with("", text, |_| {}).unwrap();
    for ending in ["\r\n", "\r"] {
        assert_eq!(expand_with("", &format!("\u{feff}{}", text.replace('\n', ending)), |_| {}).unwrap(), clean);
    }
}

#[test]
fn invalid_and_conflicting_settings_name_their_lines() {
    let errors = [
        ("name = \"my node\"", "migd.toml:3: name: \"my node\" is not a valid name"),
        ("\ruplink = [\"lo\", \"eth0 eth1\"]", "migd.toml:4: uplink: \"eth0 eth1\" is not an interface name"),
        ("join = \"127.0.0.2\"\ncreate = true", "migd.toml:4: create is for the node that creates the cluster"),
        ("join = \"127.0.0.2\"\nprefix = \"10.1.0.0/16\"", "migd.toml:3: join; remove one"),
    ];
    for (text, expected) in errors {
        let error = expand_with("", text, |_| {}).unwrap_err();
        assert!(format!("{error:#}").contains(expected) && !error.is::<NetworkNotReady>(), "{error:#}");
    }
}

#[test]
fn a_missing_address_or_uplink_is_temporary() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let errors = [
        ("\nlisten = \"203.0.113.77\"", ":2: listen: "),
        ("listen = \"127.0.0.1\"\nuplink = \"lo,absent0\"", ":2: uplink: "),
        ("uplink = \"absent0\"", ":1: uplink: "),
    ];
    for (text, expected) in errors {
        std::fs::write(&file, text).unwrap();
        let error = Configuration::read(file.path(), Vec::new()).unwrap().check_network().unwrap_err();
        assert!(error.is::<NetworkNotReady>() && error.to_string().contains(expected), "{error:#}");
    }
}
