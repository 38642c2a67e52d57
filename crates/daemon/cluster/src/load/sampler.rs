//! Measures the node and its jobs once per period.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use api::JobId;
use balance::load::{Cpus, PERIOD};
use daemon_node::node::registry::{LocalJob, Phase};
use daemon_node::task::boxed;
use host::cgroups::ServiceCgroup;
use sys::net::netlink::Netlink;
use tokio::task::spawn_blocking;

use super::context::{LoadContext, Sample};
use super::job_meter::JobMeter;
use super::kernel_files::Interfaces;
use super::node_meter::{JobsLoad, NodeMeter};
use super::processes::Processes;

/// Publishes a [`Sample`] in each period.
#[boxed]
pub async fn run(node: Arc<LoadContext>) -> ! {
    let mut sampler: Option<Sampler> = None;
    loop {
        let node = Arc::clone(&node);
        // Reading a process's files can block for as long as the process holds a lock.
        let period = spawn_blocking(move || match sampler {
            None => Sampler::new(&node),
            Some(mut sampler) => {
                node.publish_sample(sampler.measure(&node));
                sampler
            }
        });
        sampler = period.await.ok();
        tokio::time::sleep(PERIOD).await;
    }
}

struct Sampler {
    service: Option<ServiceCgroup>,
    node: NodeMeter,
    /// The meter of each job, by ID, and the run of the job that it measures.
    jobs: HashMap<JobId, (Arc<LocalJob>, JobMeter)>,
    period_began: Instant,
}

impl Sampler {
    fn new(node: &LoadContext) -> Sampler {
        let service = ServiceCgroup::find().filter(ServiceCgroup::expects_daemon);
        let uplinks = match node.uplinks.as_slice() {
            [] => Vec::from_iter(device_name(|netlink| netlink.device_of(node.peer.ip()).ok()?)),
            uplinks => uplinks.to_vec(),
        };
        let interfaces = Interfaces::read();
        let meter = NodeMeter::new(service.as_ref().map(|service| service.path().to_owned()), uplinks, &interfaces);
        let mut sampler = Sampler { service, node: meter, jobs: HashMap::new(), period_began: Instant::now() };
        sampler.add_jobs(node, &interfaces);
        sampler
    }

    fn measure(&mut self, node: &LoadContext) -> Sample {
        let elapsed = std::mem::replace(&mut self.period_began, Instant::now()).elapsed();
        let interfaces = Interfaces::read();
        self.jobs.retain(|_, (job, _)| runs_here(job));
        let (mut sample, mut sum) = (Sample::default(), JobsLoad::default());
        for (id, (job, meter)) in &mut self.jobs {
            let definition = job.handle.description().definition;
            let added = definition.iter().flat_map(|it| &it.added).map(|it| &it.definition.request.isolation);
            let limit: Option<u64> =
                added.chain([&job.current_file().spec.isolation]).map(|it| it.limits.milli_cpus).sum();
            let limit = limit.and_then(|millis| millis.try_into().ok()).map(Cpus::from_millis);
            let (measured, runnable) = meter.measure(limit, &interfaces, elapsed);
            sum.cpu_used += measured.load.cpu_used;
            sum.runnable += runnable;
            sample.jobs.insert(*id, measured);
        }
        // One job per period, so that the cost doesn't grow with the number of jobs.
        let staying = self.jobs.values_mut().filter(|(job, _)| job.destination().is_none());
        let due = staying.filter_map(|(_, meter)| Some((meter.dirty_rate_overdue()?, meter)));
        let most_overdue = due.max_by_key(|(overdue, _)| *overdue);
        sum.count = u32::try_from(node.jobs.all().iter().filter(|job| runs_here(job)).count()).unwrap_or(u32::MAX);
        (sample.node, sample.totals) = self.node.measure(sum, &interfaces, elapsed);
        if let Some((_, meter)) = most_overdue {
            meter.begin_dirty_rate();
        }
        self.add_jobs(node, &interfaces);
        sample
    }

    /// Begins to measure the jobs that have started or arrived.
    fn add_jobs(&mut self, node: &LoadContext, interfaces: &Interfaces) {
        let mut shims = None;
        for job in node.jobs.all().into_iter().filter(|job| runs_here(job)) {
            if self.jobs.contains_key(&job.id()) {
                continue;
            }
            let service = self.service.as_ref().filter(|service| service.borrowed_by(job.id().as_str()).is_none());
            let group = service.map(|service| service.job_path(job.id().as_str())).filter(|path| path.exists());
            let processes = group.map(Processes::Cgroup).or_else(|| {
                let shims = shims.get_or_insert_with(|| node.machine.shims());
                shims.iter().find(|shim| shim.job == job.id()).map(|shim| Processes::Tree(shim.process))
            });
            let meter = |processes| {
                JobMeter::new(processes, traffic_device(job.file.address.into(), job.tcp_engine()), interfaces)
            };
            if let Some(meter) = processes.and_then(meter) {
                self.jobs.insert(job.id(), (job, meter));
            }
        }
    }
}

fn runs_here(job: &LocalJob) -> bool {
    matches!(job.status().phase, Phase::Running | Phase::Moving { .. })
}

/// The device that counts a job's traffic: the TUN device to which its address is routed, or the veth to which the kernel
/// engine redirects the packets before that.
fn traffic_device(address: IpAddr, engine: api::TcpEngine) -> Option<String> {
    let name = device_name(|netlink| Some(netlink.path_to(address).ok()??.device));
    let tun = name.filter(|name| node_net::links::is_job_device(name))?;
    Some(if engine == api::TcpEngine::Kernel { format!("{tun}v") } else { tun })
}

fn device_name(index: impl FnOnce(&mut Netlink) -> Option<u32>) -> Option<String> {
    let index = index(&mut Netlink::open().ok()?)?;
    nix::net::if_::if_indextoname(index).ok()?.into_string().ok()
}
