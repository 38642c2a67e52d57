//! Starting, listing and killing jobs, and daemon restarts under running jobs.

use super::*;

#[tokio::test]
async fn an_oversized_request_is_refused_and_a_long_command_is_truncated() {
    let cluster = TestCluster::new();
    let (a, b) = cluster.pair().await;
    // The length alone is enough.
    let mut stream = tokio::net::UnixStream::connect(a.paths.control()).await.unwrap();
    stream.write_all(&(17u32 << 20).to_be_bytes()).await.unwrap();
    match Connection::from(stream).receive::<Reply<()>>().await.unwrap() {
        Some(Reply::Error(error)) => assert!(error.message.contains("too long") && error.hint.is_some(), "{error:?}"),
        other => panic!("{other:?}"),
    }
    a.run("long", &"x".repeat(1 << 16), "A").await.unwrap();
    for daemon in [&a, &b] {
        let listed = daemon.job("long").await.unwrap().argv.concat();
        assert!(listed.len() < 5000 && listed.ends_with('…'), "{} bytes", listed.len());
    }
}

#[tokio::test]
async fn reports_of_a_job_share_a_connection_and_changes_get_their_own() {
    use daemon_node::peer::request::Lifecycle;
    use daemon_node::peer::{Peers, Trust};

    let cluster = TestCluster::new();
    let (a, _b) = cluster.pair().await;
    let job = a.run("web", "prog", "A").await.unwrap();
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (proxy, peer, connections) = (listener.local_addr().unwrap(), a.peer, Arc::new(AtomicU64::new(0)));
    let accepted = Arc::clone(&connections);
    tokio::spawn(async move {
        while let Ok((mut from, _)) = listener.accept().await {
            accepted.fetch_add(1, Ordering::Relaxed);
            let mut to = TcpStream::connect(peer).await.unwrap();
            tokio::spawn(async move { tokio::io::copy_bidirectional(&mut from, &mut to).await });
        }
    });
    let peers = Peers::new("B", Trust::load(&a.paths.root().join("no-identity")).unwrap());
    peers.set_cluster(&a.client.call(&request::Status::new()).await.unwrap().cluster.unwrap());
    let send = async |request| {
        peers.request_without_timeout(proxy, Lifecycle { id: job.id.job, request }).await.unwrap();
        connections.load(Ordering::Relaxed)
    };
    for request in [LifecycleRequest::Report, LifecycleRequest::Describe, LifecycleRequest::Report] {
        assert_eq!(send(request).await, 1);
    }
    assert_eq!(send(LifecycleRequest::Stop(StopOptions::default())).await, 2);
}

#[tokio::test]
async fn a_job_can_be_listed_and_killed_from_any_node() {
    let cluster = TestCluster::new();
    let (a, b) = cluster.pair().await;
    let job = b.run("web", "prog", "A").await.unwrap();
    assert_eq!((job.node.as_str(), job.state, job.epoch), ("A", JobState::Running, 1));
    assert_eq!(kind(b.run("web", "prog", "B").await.unwrap_err()), ErrorKind::Conflict, "names are unique");
    let seen = b.job("web").await.unwrap();
    assert_eq!((&seen.id, seen.state), (&job.id, JobState::Running));
    until(async || cluster.route("B", job.address)).await;
    assert_eq!(cluster.route("B", job.address), Some(a.peer.ip()));
    let address6 = job.address6.unwrap();
    until(async || cluster.route("B", address6)).await;
    assert_eq!(cluster.route("B", address6), "::1".parse().ok());
    assert_eq!(cluster.route("A", job.address), None);

    let mut output = b.attach(&job.id.to_string()[..8]).await;
    let mut next = 0;
    assert_eq!(read_output(&mut output, &mut next, 5).await, None);
    b.kill_job("web", 15).await.unwrap();
    assert_eq!(read_output(&mut output, &mut next, u64::MAX).await, Some(Exit::Signal(15)));

    until(async || a.job("web").await.filter(|job| job.exit == Some(Exit::Signal(15)))).await;
    until(async || cluster.route("B", job.address).is_none().then_some(())).await;
    until(async || cluster.route("B", job.address6.unwrap()).is_none().then_some(())).await;
    let again = until(async || b.run("web", "prog", "B").await.ok()).await;
    assert_ne!(again.address, job.address, "the address is quarantined");
    assert_eq!(kind(a.client.call(&request::Remove::new("web".into())).await.unwrap_err()), ErrorKind::Conflict);
    a.kill_job("web", 15).await.unwrap();
    until(async || a.client.call(&request::Remove::new(again.id.to_string())).await.ok()).await;
    b.client.call(&request::Remove::new(job.id.to_string())).await.unwrap();
    assert_eq!(a.jobs().await.jobs, []);
    assert_eq!(kind(a.kill_job("web", 15).await.unwrap_err()), ErrorKind::NotFound);
}

#[tokio::test]
async fn a_program_that_can_not_be_started_leaves_nothing() {
    let cluster = TestCluster::new();
    let (a, _b) = cluster.pair().await;
    assert_eq!(kind(a.run("web", "missing", "A").await.unwrap_err()), ErrorKind::NoSuchProgram);
    assert_eq!(a.jobs().await, JobListing::default());
    assert_eq!(std::fs::read_dir(a.paths.jobs()).unwrap().count(), 0);
    a.run("web", "prog", "A").await.expect("the name is free");
    assert_eq!(kind(a.run("no name!", "prog", "A").await.unwrap_err()), ErrorKind::Invalid);
    assert_eq!(kind(a.run("x", "prog", "C").await.unwrap_err()), ErrorKind::NotFound, "there is no node C");
}

#[tokio::test]
async fn jobs_outlive_their_daemon() {
    let cluster = TestCluster::new();
    let (a, b) = cluster.pair().await;
    let job = b.run("web", "prog", "B").await.unwrap();
    let brief = b.run("brief", "prog", "B").await.unwrap();
    let mut output = a.attach("web").await;
    let mut next = 0;
    read_output(&mut output, &mut next, 3).await;

    let peer = b.kill();
    let gone = a.job("web").await.unwrap();
    assert_eq!(gone.state, JobState::Unreachable);
    assert!(!a.jobs().await.warnings.is_empty(), "a warning gives the reason");
    // The job ends while its daemon is down.
    let shim = Client::new(cluster.dir.path().join("B/jobs").join(brief.id.to_string()).join("shim.sock"));
    shim.request_with::<_, ()>(&ShimRequest::Kill { signal: 1 }).await.unwrap();

    let b = cluster.daemon("B", Some(peer), JoinMode::Join(a.peer)).await;
    let found = until(async || b.job("web").await.filter(|job| job.state == JobState::Running)).await;
    assert_eq!((found.id, found.epoch), (job.id, 1));
    let goal = next + 10;
    read_output(&mut output, &mut next, goal).await;
    until(async || a.job("brief").await.filter(|job| job.exit == Some(Exit::Signal(1)))).await;
    until(async || a.run("brief", "prog", "A").await.ok()).await;
}

#[tokio::test]
async fn a_corrupt_job_file_is_recovered_from_the_shim() {
    let cluster = TestCluster::new();
    let (a, b) = cluster.pair().await;
    let job = b.run("web", "prog", "B").await.unwrap();
    let path = cluster.dir.path().join("B/jobs").join(job.id.to_string()).join("job.json");
    let whole = std::fs::read(&path).unwrap();
    let peer = b.kill();
    std::fs::write(&path, &whole[..whole.len() / 2]).unwrap();

    let b = cluster.daemon("B", Some(peer), JoinMode::Join(a.peer)).await;
    let found = until(async || b.job("web").await.filter(|job| job.state == JobState::Running)).await;
    assert_eq!((found.id, found.address), (job.id, job.address));
    assert_eq!(kind(a.run("web", "prog", "A").await.unwrap_err()), ErrorKind::Conflict, "the name is taken");
    assert_eq!(std::fs::read(&path).unwrap(), whole);
}

#[tokio::test]
async fn a_job_directory_that_never_reached_the_disk_is_removed() {
    let cluster = TestCluster::new();
    let (a, b) = cluster.pair().await;
    let peer = b.kill();
    let [unwritten, damaged] = ["a", "b"].map(|digit| cluster.dir.path().join("B/jobs").join(digit.repeat(24)));
    for (directory, content) in [(&unwritten, ""), (&damaged, "{")] {
        std::fs::create_dir_all(directory).unwrap();
        std::fs::write(directory.join("job.json"), content).unwrap();
    }
    let _b = cluster.daemon("B", Some(peer), JoinMode::Join(a.peer)).await;
    until(async || (!unwritten.exists()).then_some(())).await;
    assert!(damaged.exists());
}

#[tokio::test]
async fn a_job_whose_shim_dies_is_lost_and_its_name_free() {
    let cluster = TestCluster::new();
    let (a, b) = cluster.pair().await;
    a.run("web", "prog", "A").await.unwrap();
    let mut output = b.attach("web").await;
    b.kill_job("web", 9).await.unwrap();
    let mut next = 0;
    assert_eq!(read_output(&mut output, &mut next, u64::MAX).await, Some(Exit::Lost));
    assert_eq!(b.job("web").await.unwrap().exit, Some(Exit::Lost));
    until(async || b.run("web", "prog", "B").await.ok()).await;
}

#[tokio::test]
async fn a_job_without_files_keeps_its_address_until_it_ends() {
    let cluster = TestCluster::new();
    let (a, b) = cluster.pair().await;
    let job = b.run("web", "prog", "B").await.unwrap();
    let peer = b.kill();
    let state = cluster.dir.path().join("B");
    std::fs::remove_dir_all(&state).unwrap();

    let b = cluster.daemon("B", Some(peer), JoinMode::Join(a.peer)).await;
    assert_eq!(kind(b.run("web", "prog", "B").await.unwrap_err()), ErrorKind::Conflict);
    assert!(a.job("web").await.is_some_and(|found| found.address == job.address));
    cluster.host.shims.lock().clear();
    until(async || b.run("web", "prog", "B").await.ok()).await;
}

#[tokio::test]
async fn a_refusal_quotes_the_doctor_finding() {
    let cluster = TestCluster::new();
    let (a, _b) = cluster.pair().await;
    a.run("web", "prog", "A").await.unwrap();
    let fault = Finding::new("there are no wheels", "nothing rolls", "buy wheels");
    let plant = |node: &str, prevented| {
        cluster.host.faults.lock().insert(node.into(), fault.clone().preventing(prevented));
    };
    plant("A", Prevented::Move);
    let request = request::Migrate::new("web".into(), "B".into(), Default::default());
    let Err(ClientError::Api(error)) = a.client.stream(&request).await else { panic!("it can't move") };
    assert_eq!(
        (error.message.as_str(), error.hint.as_deref()),
        ("there are no wheels: nothing rolls", Some("remedy: buy wheels"))
    );
    plant("A", Prevented::Run);
    let Err(ClientError::Api(error)) = a.run("more", "prog", "A").await else { panic!("it can't run") };
    assert_eq!(error.hint.as_deref(), Some("remedy: buy wheels"));
    plant("B", Prevented::Run);
    let MigrationEvent::Done(MigrationOutcome::Refused { reasons, .. }) = a.move_job("web", "B").await else {
        panic!("refused")
    };
    assert_eq!(reasons, ["node B: there are no wheels: nothing rolls; remedy: buy wheels"]);
}

#[tokio::test]
async fn a_port_is_published_only_once_each_node_routes_to_its_job() {
    let cluster = TestCluster::new();
    let a = cluster.daemon("A", None, JoinMode::Create { prefixes: Vec::new() }).await;
    let _slow = cluster.daemon(fake_machine::SLOW_ROUTES, None, JoinMode::Join(a.peer)).await;
    // The daemons share a network namespace, so the kernel has to choose a port for each.
    let mut port: PublishedPort = "127.0.0.1:80:80".parse().unwrap();
    port.node_port = 0;
    let mut definition = definition("web", "prog", "A", false);
    definition.network.publish.push(port);
    let job = a.client.call(&request::Run::new(Box::new(definition))).await.unwrap();
    assert_eq!(cluster.route(fake_machine::SLOW_ROUTES, job.address), Some(a.peer.ip()));
}
