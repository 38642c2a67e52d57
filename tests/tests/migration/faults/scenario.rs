//! Plays rounds in a lab, and checks the state after each.

use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom};
use std::path::PathBuf;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use api::{JobState, MigrationEvent, MigrationOptions, MigrationOutcome, ResolvedMove, request};
use lab::{Spec, call, unique_name};
use tests::nodes::{nft, on_node};
use tests::processes::{go_on, kill, stop};
use tests::{Fixture, Setup};

use super::job::{Job, NAME, Program, SLOW_BANDWIDTH};
use super::round::{Fault, Moment, Node, Round, Victim};

const STORE_NODE: &str = "A";
/// How long recovery may take after the fault has ended.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a migration may take to reach a moment.
const MOMENT_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the target's shim stays stopped after a request to cancel.
const CANCEL_HEAD_START: Duration = Duration::from_millis(300);

/// A lab in which a job migrates between two nodes.
pub struct Scenario {
    pub fixture: Fixture,
    job: Job,
    /// The source and the target of the next migration.
    at: [&'static str; 2],
    /// The target's shims. They are looked up in advance, because scanning /proc takes longer than some steps.
    target_shims: Vec<u32>,
    /// The log of the target's shim that was found with them.
    target_log: Option<File>,
}

/// How a round ended without a violation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ending {
    Stayed,
    Moved,
    /// The job did not have to survive, and nothing of it is left. The scenario can't be used again.
    Lost,
}

impl Scenario {
    pub fn new(program: Program) -> Scenario {
        let spec = Spec { nodes: 3, ..Spec::new(unique_name("faults")).expect("this program has a path") };
        let fixture = Setup::of(spec).daemon_arguments("--log debug").up();
        let job = Job::start(&fixture, "B", program);
        Scenario { fixture, job, at: ["B", "C"], target_shims: Vec::new(), target_log: None }
    }

    pub fn play(&mut self, round: Round, lasting: Duration) -> Result<Ending> {
        let log = self.log(self.at[0]).context("the job's shim has no log")?;
        let client = self.job.client(&self.fixture)?;
        let events = self.start_move(round.moment);
        match round.moment {
            Moment::Step(node, words) => self.wait_for_step(node, words, log),
            moment => self.wait_for_progress(moment, &events),
        }?;
        let cancelled = self.inject(round.fault, lasting)?;
        // The daemon repeats an attempt that met a transient obstacle, so the owner isn't final before this.
        let last_event = wait_for_end(&events)?;
        let is_survivable = self.as_injected(round)?.is_survivable();
        let owner = eventually(|| match self.owner() {
            Err(error) if !is_survivable => self.check_lost().context(error).map(|()| None),
            owner => owner.map(Some),
        });
        let said = || format!("the last event was {last_event:?}");
        let Some(owner) = owner.with_context(said)? else { return Ok(Ending::Lost) };
        client.finish().with_context(|| format!("the client's connection broke; {}", said()))?;
        self.check_job(owner).with_context(said)?;
        let ending = if owner == self.at[0] { Ending::Stayed } else { Ending::Moved };
        if let Some(cancelled) = cancelled {
            check_cancel(round, &cancelled, owner, ending)?;
        }
        if let Some(MigrationEvent::Done(outcome)) = &last_event {
            ensure!(
                matches!(outcome, MigrationOutcome::Moved(_)) == (ending == Ending::Moved),
                "{ending:?}, but {}",
                said()
            );
            if ending == Ending::Stayed && matches!(round.fault, Fault::Stop(Victim::Shim(_))) {
                ensure!(api::are_transient(outcome.obstacles()), "the obstacle is reported as permanent: {}", said());
            }
        }
        if ending == Ending::Moved {
            self.at.reverse();
        }
        // The next migration must succeed once the nodes can reach each other again.
        eventually(|| self.fixture.lab.move_job(NAME, self.at[0], self.at[1])).context("the second migration fails")?;
        self.at.reverse();
        eventually(|| self.owner()).map(|_| ending)
    }

    /// On a busy machine, the target's shim may have begun to run the job before the kill arrives. Its log shows that.
    fn as_injected(&mut self, round: Round) -> Result<Round> {
        let log = self.target_log.take().filter(|_| round.fault == Fault::Kill(Victim::Shim(Node::Target)));
        let Some(mut log) = log else { return Ok(round) };
        log.rewind()?;
        let has_run = io::read_to_string(log)?.contains("action=Run");
        Ok(if has_run { Round { moment: super::run::MOMENT, ..round } } else { round })
    }

    fn name(&self, node: Node) -> &'static str {
        match node {
            Node::Source => self.at[0],
            Node::Target => self.at[1],
            Node::Store => STORE_NODE,
        }
    }

    /// Starts a migration that passes through `moment`, and returns its events.
    fn start_move(&self, moment: Moment) -> Receiver<MigrationEvent> {
        let mut options = MigrationOptions::default();
        options.limits.bandwidth = matches!(moment, Moment::Throttled | Moment::PostCopy).then_some(SLOW_BANDWIDTH);
        options.limits.post_copy = Some(moment == Moment::PostCopy);
        let request = request::Migrate::new(NAME.to_owned(), self.at[1].to_owned(), options);
        let daemon = api::Client::new(self.fixture.lab.control(self.at[0]));
        let (sender, receiver) = mpsc::channel();
        let relay = async move {
            let (_, mut events) = daemon.stream(&request).await?;
            while let Some(event) = events.receive().await? {
                sender.send(event)?;
            }
            anyhow::Ok(())
        };
        // A fault may break the connection.
        std::thread::spawn(|| tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(relay));
        receiver
    }

    fn directory(&self, node: &str) -> PathBuf {
        self.fixture.lab.names().state(node).join("jobs").join(&self.job.id)
    }

    /// Opens the log of the job's shim on a node, positioned at its end.
    fn log(&self, node: &str) -> Option<File> {
        let mut log = File::open(self.directory(node).join("shim.log")).ok()?;
        log.seek(SeekFrom::End(0)).ok()?;
        Some(log)
    }

    /// Waits until a shim logs this text. The source's log is deleted after the migration, so it is passed as an open
    /// file.
    fn wait_for_step(&mut self, node: Node, words: &str, mut source: File) -> Result<()> {
        let begin = Instant::now();
        let mut target = None;
        let mut text = String::new();
        self.target_shims.clear();
        while begin.elapsed() < MOMENT_TIMEOUT {
            if target.is_none() {
                target = self.log(self.at[1]).filter(|log| (&*log).rewind().is_ok());
            }
            if target.is_some() && self.target_shims.is_empty() {
                self.target_shims = self.fixture.shims(self.at[1]);
            }
            let log = if node == Node::Source { Some(&mut source) } else { target.as_mut() };
            if log.is_some_and(|log| log.read_to_string(&mut text).is_ok()) && text.contains(words) {
                self.target_log = target;
                return Ok(());
            }
            std::thread::sleep(Duration::from_micros(50));
        }
        bail!("the migration never reached this step")
    }

    fn wait_for_progress(&mut self, moment: Moment, events: &Receiver<MigrationEvent>) -> Result<()> {
        let deadline = Instant::now() + MOMENT_TIMEOUT;
        loop {
            let event = events.recv_timeout(deadline.saturating_duration_since(Instant::now()));
            let reached = match event.context("the migration never reached this moment")? {
                MigrationEvent::Progress { phase, .. } if moment == Moment::PostCopy => phase == "post-copy",
                MigrationEvent::Progress { rates, .. } => rates.throttle_percent.is_some_and(|percent| percent > 0),
                last => bail!("the migration ended before this moment: {last:?}"),
            };
            if reached {
                self.target_shims = self.fixture.shims(self.at[1]);
                return Ok(());
            }
        }
    }

    fn pids(&self, victim: Victim) -> Vec<u32> {
        match victim {
            Victim::Daemon(node) => vec![self.fixture.daemon(self.name(node))],
            Victim::Shim(Node::Target) => self.target_shims.clone(),
            Victim::Shim(node) => self.fixture.shims(self.name(node)),
        }
    }

    /// Returns the response if the fault is a request to cancel.
    fn inject(&mut self, fault: Fault, lasting: Duration) -> Result<Option<Result<ResolvedMove>>> {
        let cancel = |control: PathBuf| call(&control, &request::CancelMigration::new(NAME.to_owned()));
        match fault {
            Fault::Kill(Victim::Daemon(node)) => {
                let name = self.name(node);
                self.fixture.lab.kill_daemon(name)?;
                std::thread::sleep(Duration::from_millis(100));
                self.fixture.lab.restart_daemon(name)?;
            }
            Fault::Kill(victim) => self.pids(victim).into_iter().for_each(kill),
            Fault::Stop(victim) => while_stopped(&self.pids(victim), || std::thread::sleep(lasting)),
            Fault::Partition(node) => self.partition(node, "iifname eth0 drop", lasting),
            Fault::OneWayPartition(node) => self.partition(node, "", lasting),
            Fault::Reboot(node) => self.fixture.lab.reboot(self.name(node))?,
            Fault::Cancel(node) => return Ok(Some(cancel(self.fixture.lab.control(self.name(node))))),
            Fault::CancelWithoutTarget => {
                let control = self.fixture.lab.control(self.at[0]);
                let request = while_stopped(&self.target_shims, || {
                    let request = std::thread::spawn(move || cancel(control));
                    std::thread::sleep(CANCEL_HEAD_START);
                    request
                });
                return Ok(Some(request.join().expect("the request doesn't panic")));
            }
        }
        Ok(None)
    }

    fn partition(&self, node: Node, input_rule: &str, lasting: Duration) {
        let rules = format!(
            "table inet cut {{
                chain in {{
                    type filter hook prerouting priority -400
                    {input_rule}
                }}
                chain out {{
                    type filter hook postrouting priority 400
                    oifname eth0 drop
                }}
            }}"
        );
        nft(&self.fixture, self.name(node), &rules);
        std::thread::sleep(lasting);
        let _ = on_node(&self.fixture, self.name(node), &["nft", "delete", "table", "inet", "cut"]);
    }

    /// The job's node, if all nodes agree on it and the other node has nothing of the job.
    fn owner(&self) -> Result<&'static str> {
        let mut owners = Vec::new();
        for node in [STORE_NODE, self.at[0], self.at[1]] {
            let jobs = self.fixture.lab.jobs(node).context(node)?;
            let [job] = &jobs[..] else { bail!("{node} lists {jobs:?}") };
            ensure!(job.state == JobState::Running, "{node} says {job:?}");
            owners.push(job.node.clone());
        }
        let owner = self.at.into_iter().find(|node| owners.iter().all(|owner| owner == node));
        let owner = owner.with_context(|| format!("the owners are {owners:?}"))?;
        let other = self.at.into_iter().find(|node| *node != owner).expect("there are two");
        let shims = self.fixture.shims(other);
        ensure!(shims.is_empty(), "{owner} has the job, and {other} still the shims {shims:?}");
        ensure!(!self.directory(other).exists(), "{owner} has the job, and {other} still its directory");
        ensure!(!self.fixture.shims(owner).is_empty(), "{owner} has the job, but no shim");
        Ok(owner)
    }

    /// Checks that the job is listed as ended and that no process of it is left, so that it can't use missing pages.
    fn check_lost(&self) -> Result<()> {
        for node in [STORE_NODE, self.at[0], self.at[1]] {
            let jobs = self.fixture.lab.jobs(node).context(node)?;
            ensure!(jobs.iter().all(|job| job.state == JobState::Exited), "{node} lists {jobs:?}");
            let shims = self.fixture.shims(node);
            ensure!(shims.is_empty(), "{node} still has the shims {shims:?}");
        }
        Ok(())
    }

    /// Checks that the job has all its data, and is neither traced nor throttled.
    fn check_job(&self, owner: &str) -> Result<()> {
        self.job.verify(&self.fixture)?;
        eventually(|| {
            let pid = self.fixture.lab.jobs(owner)?.pop().and_then(|job| job.pid).context("the job has no PID")?;
            self.job.while_writing(&self.fixture, || check_untraced(pid))
        })
    }
}

/// Waits until a migration's request has been answered or its connection has broken, and returns the last event.
fn wait_for_end(events: &Receiver<MigrationEvent>) -> Result<Option<MigrationEvent>> {
    let (deadline, mut last) = (Instant::now() + RECOVERY_TIMEOUT, None);
    loop {
        match events.recv_timeout(deadline.saturating_duration_since(Instant::now())) {
            Ok(event) => last = Some(event),
            Err(RecvTimeoutError::Disconnected) => return Ok(last),
            Err(RecvTimeoutError::Timeout) => bail!("the migration is stuck after {last:?}"),
        }
    }
}

/// Throttling traces a thread only while it pauses it, which is most of the time. So this takes many samples.
fn check_untraced(pid: i32) -> Result<()> {
    for _ in 0..50 {
        for thread in fs::read_dir(format!("/proc/{pid}/task"))? {
            let status = fs::read_to_string(thread?.path().join("status"))?;
            ensure!(status.contains("TracerPid:\t0\n") && !status.contains("State:\tT"), "a thread has {status}");
        }
        std::thread::sleep(Duration::from_millis(5));
    }
    Ok(())
}

/// A request to cancel may come too late, but its response must be true.
fn check_cancel(round: Round, response: &Result<ResolvedMove>, owner: &str, ending: Ending) -> Result<()> {
    if let Ok(resolved) = response {
        ensure!(resolved.node == owner, "the job is on {owner}, but the response was {resolved:?}");
    }
    let expected = match round.moment {
        Moment::Throttled => Ending::Stayed,
        Moment::PostCopy => Ending::Moved,
        Moment::Step(..) => ending,
    };
    ensure!(ending == expected, "{ending:?} after the response {response:?}");
    Ok(())
}

fn while_stopped<T>(pids: &[u32], work: impl FnOnce() -> T) -> T {
    pids.iter().copied().for_each(stop);
    let result = work();
    // A daemon may have killed a shim meanwhile.
    pids.iter().copied().filter(|pid| fs::exists(format!("/proc/{pid}")).is_ok_and(|exists| exists)).for_each(go_on);
    result
}

/// Repeats a check until it succeeds or recovery has taken too long.
fn eventually<T>(check: impl Fn() -> Result<T>) -> Result<T> {
    let begin = Instant::now();
    loop {
        match check() {
            Err(_) if begin.elapsed() < RECOVERY_TIMEOUT => std::thread::sleep(Duration::from_millis(100)),
            result => return result,
        }
    }
}
