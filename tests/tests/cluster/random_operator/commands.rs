//! The commands of the operators, and what each promises if it succeeds.

use std::time::Instant;

use api::{Bind, IdleRequest, LifecycleRequest, NetworkPolicy, PolicyRule, Relabeling, TcpEngine, Transport};
use fastrand::Rng;

use super::cluster::{Cluster, NODES};
use super::history::{Fact, State};
use super::jobs::{Job, PORTS, unique_number};
use super::{files, stream};

pub const RUNNING: Fact = Fact::State(State::Running);
pub const DOWN: Fact = Fact::State(State::Down);

pub const FAILOVER: &str = "--failover auto --standby auto --standby-interval 1s --allow-stale 1h";

/// The commands whose success would need the bookkeeping of their callers.
const UNREPEATABLE: [&str; 6] =
    ["run", "restore", "checkpoint", "volume convert", "volume rm --force", "rm -f JOB/JOB"];
/// The size of the jobs' managed volumes.
const VOLUME_SIZE: &str = "16m";

type Outcome = Result<(), String>;

enum Command {
    Concurrent(fn(&Turn) -> Outcome),
    /// No other operator picks the job meanwhile. It is skipped after a conversion, which may have replaced VOLUME.
    Alone(fn(&Turn) -> Outcome),
}
use Command::{Alone, Concurrent};

/// The commands with their weights. See [`Turn::migd`] for the words in capitals.
const COMMANDS: &[(usize, Command)] = &[
    (2, Concurrent(|it| it.migd("stop JOB", &[DOWN]))),
    (1, Concurrent(|it| it.migd("kill JOB", &[DOWN]))),
    // The server crashes, and its policy restarts it.
    (1, Concurrent(|it| it.migd("kill -s USR1 JOB", &[]))),
    (3, Concurrent(|it| it.migd("start JOB", &[RUNNING]))),
    (2, Concurrent(|it| it.migd("stop JOB", &[DOWN]).and_then(|()| it.migd("start JOB --on NODE", &[RUNNING])))),
    (1, Concurrent(|it| it.migd("restart JOB", &[RUNNING]))),
    (1, Concurrent(|it| it.migd("refresh JOB", &[]))),
    (2, Concurrent(|it| it.migd("update --restart=on-failure:NUMBER JOB", &[Fact::Limit(it.number)]))),
    (2, Concurrent(|it| it.migd("upgrade --hold JOB IMAGE -- PROGRAM", &[Fact::Version(it.number)]))),
    (2, Concurrent(|it| it.migd("move JOB NODE", &[]))),
    (3, Concurrent(|it| it.migd("move JOB NODE --tcp ENGINE", &[Fact::Engine(it.engine())]))),
    (1, Concurrent(|it| it.migd("move JOB NODE --post-copy", &[]))),
    (1, Concurrent(|it| it.migd("move JOB NODE --sockets home", &[]))),
    (1, Concurrent(|it| it.migd("drain NODE --keep-going --timeout 20s", &[]).and(it.migd("undrain NODE", &[])))),
    (1, Concurrent(|it| it.migd("node label NODE turn=NUMBER", &[]))),
    (1, Concurrent(|it| it.migd("node lend NODE", &[]).and(it.migd("node unlend NODE", &[])))),
    (1, Concurrent(|it| it.migd(if it.number % 3 == 0 { "balance on --policy pack" } else { "balance off" }, &[]))),
    (1, Concurrent(|it| it.migd(if it.number % 2 == 0 { "cluster nat on" } else { "cluster nat off" }, &[]))),
    (2, Concurrent(|it| it.migd("update --standby auto --standby-interval 1s JOB", &[]))),
    (1, Concurrent(|it| it.migd("update --standby NODE JOB", &[]))),
    (1, Concurrent(|it| it.migd("update --standby none JOB", &[]))),
    (3, Concurrent(|it| it.migd(&format!("update {FAILOVER} JOB"), &[]))),
    (1, Concurrent(|it| it.migd("update --failover manual JOB", &[]))),
    (1, Concurrent(|it| it.migd("volume export VOLUME -o FILE.tar", &[]))),
    (1, Concurrent(|it| it.migd("move --cancel JOB", &[]))),
    (2, Concurrent(|it| it.migd("volume prune", &[]))),
    (1, Concurrent(|it| it.migd("volume prune --force VOLUME", &[]))),
    (3, Concurrent(|it| it.job.reload(it.cluster))),
    (4, Concurrent(|it| it.job.set_flags(it.cluster))),
    (6, Concurrent(|it| files::upload_slowly(it.cluster, it.via, it.job, it.number))),
    (6, Concurrent(|it| files::alter_standby(it.cluster, it.via, it.job, it.number))),
    (6, Concurrent(|it| it.cluster.migd(it.via, &format!("move {} {}", stream::NAME, it.node)))),
    (1, Concurrent(|it| it.migd("image prune", &[]))),
    (
        1,
        Concurrent(|it| {
            it.migd("volume create v-NUMBER --size 16m --preallocate", &[]).and(it.migd("volume rm v-NUMBER", &[]))
        }),
    ),
    (1, Concurrent(|it| it.migd("addr reserve a-NUMBER", &[]).and(it.migd("addr release a-NUMBER", &[])))),
    (1, Concurrent(|it| it.cluster.back_up())),
    (2, Concurrent(move_volume)),
    (1, Concurrent(move_replica)),
    (2, Concurrent(relabel)),
    (2, Concurrent(set_policy)),
    (1, Concurrent(redirect)),
    (2, Alone(add_container)),
    (1, Concurrent(|it| it.migd("rm -f JOB/side", &[]))),
    (1, Concurrent(|it| it.migd("stop JOB/side", &[]))),
    (1, Concurrent(|it| it.migd("restart JOB/side", &[]))),
    (1, Concurrent(|it| it.migd("kill -s USR1 JOB/side", &[]))),
    (1, Alone(remove_first_container)),
    (2, Alone(replace)),
    (1, Alone(checkpoint)),
    (1, Alone(convert)),
    (1, Alone(|it| it.migd("stop JOB", &[DOWN]).map(|()| it.expect_refusal("volume rm VOLUME")))),
    (
        1,
        Alone(|it| {
            it.migd("start JOB", &[RUNNING]).map(|()| it.expect_refusal("run -d --name JOB -v VOLUME:/mnt true"))
        }),
    ),
];

/// The random arguments of one command.
#[derive(Clone, Copy)]
pub struct Turn<'a> {
    pub cluster: &'a Cluster,
    pub job: &'a Job,
    /// The node that gets the command.
    pub via: &'a str,
    pub node: &'a str,
    pub number: u64,
}

/// A command that can be repeated.
pub struct Attempt {
    pub template: String,
    pub facts: Vec<Fact>,
    via: String,
    node: String,
    number: u64,
}

impl Attempt {
    pub fn of(turn: &Turn, template: &str, facts: &[Fact]) -> Attempt {
        let (via, node) = (turn.via.to_owned(), turn.node.to_owned());
        Attempt { template: template.to_owned(), facts: facts.to_vec(), via, node, number: turn.number }
    }

    pub fn turn<'a>(&'a self, cluster: &'a Cluster, job: &'a Job) -> Turn<'a> {
        Turn { cluster, job, via: &self.via, node: &self.node, number: self.number }
    }
}

impl<'a> Turn<'a> {
    pub fn new(cluster: &'a Cluster, via: &'a str, job: &'a Job) -> Turn<'a> {
        Turn { cluster, job, via, node: via, number: unique_number() }
    }

    /// Fills in a command line and runs it. The facts hold if it succeeds, and may hold if it fails.
    pub fn migd(&self, template: &str, facts: &[Fact]) -> Outcome {
        let Turn { cluster, job, via, node, number } = *self;
        let words = [
            ("JOB", job.name),
            ("NODE", node),
            ("ENGINE", &self.engine().to_string()),
            ("NUMBER", &number.to_string()),
            ("VOLUME", job.volume),
            ("FILE", &job.file),
            ("IMAGE", &job.image()),
            ("PROGRAM", &job.program(number)),
        ];
        let line = words.iter().fold(template.to_owned(), |line, (word, value)| line.replace(word, value));
        self.record(facts, || cluster.migd(via, &line)).inspect_err(|said| {
            if said.contains("migd ") && !UNREPEATABLE.iter().any(|start| template.starts_with(start)) {
                job.known().failed.push(Attempt::of(self, template, facts));
            }
        })
    }

    fn request(&self, request: LifecycleRequest, facts: &[Fact]) -> Outcome {
        self.record(facts, || self.cluster.request(self.via, self.job.name, request))
    }

    fn record(&self, facts: &[Fact], command: impl FnOnce() -> Outcome) -> Outcome {
        let (began, outcome) = (Instant::now(), command());
        let history = &mut self.job.known().history;
        facts
            .iter()
            .for_each(|fact| if outcome.is_ok() { history.confirm(*fact, began) } else { history.allow(*fact) });
        outcome
    }

    fn engine(&self) -> TcpEngine {
        if self.number.is_multiple_of(2) { TcpEngine::User } else { TcpEngine::Kernel }
    }

    fn expect_refusal(&self, template: &str) {
        let is_refused = self.migd(template, &[]).is_err();
        assert!(is_refused || self.job.known().is_lost, "`{template}` has succeeded for job {}", self.job.name);
    }
}

/// No stale copy is recent enough for the recovery, so that must lose nothing either.
fn move_volume(turn: &Turn) -> Outcome {
    turn.migd("stop JOB", &[DOWN])?;
    let volume = turn.cluster.list(turn.via, "volume ls")?.into_iter().find(|it| it["name"] == turn.job.volume);
    let (id, to) =
        (volume.and_then(|it| Some(it["id"].as_str()?.to_owned())).ok_or("it is gone")?, turn.node.to_owned());
    let request = match turn.number % 2 {
        0 => IdleRequest::MoveVolume { id, to },
        _ => IdleRequest::RecoverVolume { id, on: to, allow_stale_ms: 0 },
    };
    turn.cluster.request_idle(turn.via, request)
}

fn move_replica(turn: &Turn) -> Outcome {
    turn.cluster.request_idle(turn.via, IdleRequest::MoveReplica { from: turn.node.into(), to: vec![turn.via.into()] })
}

pub fn issue_any(cluster: &Cluster, jobs: &[Job], rng: &mut Rng) {
    let [via, node] = [(); 2].map(|()| NODES[rng.usize(..NODES.len())]);
    let turn = Turn { node, ..Turn::new(cluster, via, &jobs[rng.usize(..jobs.len())]) };
    let deck = Vec::from_iter(COMMANDS.iter().flat_map(|(weight, command)| std::iter::repeat_n(command, *weight)));
    // Any command may fail. The job's history has the consequences.
    let _ = match deck[rng.usize(..deck.len())] {
        Concurrent(command) => turn.job.turn.read().ok().map(|_shared| command(&turn)),
        Alone(command) => {
            turn.job.turn.write().ok().filter(|_| turn.job.known().converted.is_none()).map(|_exclusive| command(&turn))
        }
    };
}

/// Creates a job while all nodes are up.
pub fn run(cluster: &Cluster, node: &str, job: &Job) -> Outcome {
    let turn = Turn::new(cluster, node, job);
    if !job.volume.starts_with('/') {
        // It may exist.
        let _ = cluster.query(node, &format!("volume create {} --size {VOLUME_SIZE}", job.volume));
    }
    create(&turn, if turn.number.is_multiple_of(3) { "" } else { FAILOVER })?;
    // Otherwise later commands fill the volume and set the flags.
    let _ = (job.reload(cluster), job.set_flags(cluster));
    Ok(())
}

fn create(turn @ &Turn { cluster, via: node, job, .. }: &Turn, failover: &str) -> Outcome {
    let binds = job.binds();
    cluster.create_origins(node);
    let line = format!(
        "run -d --name JOB --tcp ENGINE --restart=on-failure:NUMBER {failover} -v VOLUME:/mnt {binds} IMAGE -- PROGRAM"
    );
    let (version, limit, engine) = (Fact::Version(turn.number), Fact::Limit(turn.number), Fact::Engine(turn.engine()));
    turn.migd(&line, &[RUNNING, version, limit, engine, Fact::Label(0), Fact::HasPolicy(false)])?;
    if !job.image().is_empty() && !turn.number.is_multiple_of(4) {
        // The job exists without it too.
        let _ = add_container(turn);
    }
    job.find(cluster, node).map(drop)
}

fn relabel(turn: &Turn) -> Outcome {
    let change = Relabeling { expected: [].into(), new: [("turn".to_owned(), turn.number.to_string())].into() };
    turn.request(LifecycleRequest::Relabel(change), &[Fact::Label(turn.number)])
}

fn set_policy(turn: &Turn) -> Outcome {
    let rule = PolicyRule::new(vec!["0.0.0.0/0".parse().expect("a network")], Some(vec![(Transport::Tcp, PORTS)]));
    let policy = NetworkPolicy::new((!turn.number.is_multiple_of(3)).then(|| vec![rule]), None);
    let fact = Fact::HasPolicy(!policy.is_open());
    turn.request(LifecycleRequest::SetNetworkPolicy(policy), &[fact])
}

/// Gives a bind the same directory of another node as its origin.
fn redirect(turn: &Turn) -> Outcome {
    turn.cluster.create_origins(turn.node);
    let origins = [("/srv/view".to_owned(), Bind::new(turn.node, "/srv/origin", false))];
    turn.request(LifecycleRequest::Redirect(origins.into()), &[])
}

/// Adds a second server that reads the same volume.
fn add_container(turn: &Turn) -> Outcome {
    let options = "--restart=always -v VOLUME:/mnt --tmpfs /tmp";
    turn.migd(&format!("run -d --job JOB --name side {options} IMAGE -- {}", turn.job.side_program()), &[])
}

/// The other commands then meet the job without its server, until the round's checks replace it.
fn remove_first_container(turn: &Turn) -> Outcome {
    turn.job.known().may_lack_first = true;
    turn.migd("rm -f JOB/JOB", &[])
}

fn replace(turn: &Turn) -> Outcome {
    turn.migd("rm -f JOB", &[Fact::State(State::Removed)]).inspect_err(|_| turn.job.known().history.allow(DOWN))?;
    // With --allow-stale, it would rightly start on an old copy if the volume's node is down.
    create(&Turn::new(turn.cluster, turn.node, turn.job), "")
}

fn checkpoint(turn: &Turn) -> Outcome {
    turn.migd("checkpoint JOB -o FILE", &[Fact::State(State::InFile)])?;
    turn.migd("restore FILE --node NODE", &[RUNNING])
}

/// It is refused for a job that has a managed volume already.
fn convert(turn: &Turn) -> Outcome {
    turn.job.known().converted = turn.job.volume.starts_with('/').then(|| format!("c-{}", turn.number));
    turn.migd("volume convert JOB /mnt --name c-NUMBER", &[]).inspect_err(|_| turn.job.known().history.allow(DOWN))
}
