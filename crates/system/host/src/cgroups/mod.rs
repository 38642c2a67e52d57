//! Separate cgroups (v2) for the daemon and each job, so that one that runs out of memory doesn't affect the others.
//!
//! | cgroup | contents |
//! | --- | --- |
//! | `SERVICE/daemon` | the daemon, with its own memory limit |
//! | `SERVICE/jobs/ID/shim` | a job's shim, without limits, so that a migration isn't charged to the job |
//! | `SERVICE/jobs/ID/job-PID` | the job's processes, with the job's limits; PID is the shim's |
//! | `SERVICE/jobs/ID/job-PID-NAME` | the processes of an added container, with its limits |
//!
//! `SERVICE` is the cgroup that systemd delegates to the service (`Delegate=yes`), or that the lab delegates to a
//! daemon. Without delegation, as for a manually started daemon, no cgroups are created, all processes stay in the
//! daemon's cgroup, and jobs can't have limits.
//!
//! systemd before 254 starts the daemon in `SERVICE` itself, which is impossible once that has enabled a controller for
//! its children. So `jobs` is then in the cgroup of a transient unit beside the service, which is never restarted.
//!
//! With [`Loans`], only the shim is below `SERVICE`.

mod loans;

use std::fs;
use std::io;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use sys::proc::{cgroup_directory, cgroup_namesakes};

use self::loans::LiftedQuota;
pub use self::loans::Loans;
use crate::limits::Limits;

/// The daemon's cgroup. systemd 254 and later starts the daemon in it (`DelegateSubgroup=`).
const DAEMON: &str = "daemon";
/// Parent of the jobs' cgroups.
const JOBS: &str = "jobs";
/// The transient unit for the jobs, and the cgroup of its own process, which keeps it active.
const JOBS_UNIT: &str = "migd-cgroup.service";
const KEEPER: &str = "keeper";
/// The extended attribute of a `daemon` cgroup that the daemon had to enter itself.
const SELF_ENTERED: &str = "trusted.migd.self_entered";
/// The extended attribute of `jobs/ID` with the path of init's cgroup, if that is in a borrowed one.
const BORROWED: &str = "trusted.migd.borrowed";
/// How long killed processes may take to exit.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);
/// The shim's cgroup, within its job's.
pub const SHIM: &str = "shim";
/// How often a shim tries to create a cgroup while the daemon is removing it after an earlier shim of the same job.
const CREATE_ATTEMPTS: usize = 10;
/// The period in `cpu.max`, in microseconds.
const CPU_PERIOD_US: u64 = 100_000;

/// The cgroup that is delegated to the migd service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServiceCgroup {
    group: PathBuf,
    /// Whether this process is in the `daemon` child cgroup, rather than in `group` itself.
    in_subgroup: bool,
    /// The cgroup of [`JOBS_UNIT`], if it exists.
    unit: Option<PathBuf>,
}

impl ServiceCgroup {
    /// Finds the delegated cgroup that contains this process; `None` without delegation.
    pub fn find() -> Option<ServiceCgroup> {
        let own = fs::read_to_string("/proc/self/cgroup").ok()?;
        let mounts = fs::read_to_string("/proc/self/mountinfo").ok()?;
        Self::around(&cgroup_directory(&own, &mounts)?, is_delegated)
    }

    fn around(own: &Path, is_delegated: impl Fn(&Path) -> bool) -> Option<ServiceCgroup> {
        let in_subgroup = !is_delegated(own);
        let group =
            if in_subgroup { own.parent().filter(|it| own.ends_with(DAEMON) && is_delegated(it))? } else { own };
        let unit = Some(group.with_file_name(JOBS_UNIT)).filter(|unit| unit.join(KEEPER).exists());
        Some(ServiceCgroup { group: group.to_owned(), in_subgroup, unit })
    }

    /// The cgroup that contains `jobs`.
    fn jobs_parent(&self) -> &Path {
        self.unit.as_ref().unwrap_or(&self.group)
    }

    /// Whether controllers may be enabled for jobs.
    fn can_limit(&self) -> bool {
        let is_self_entered =
            || rustix::fs::getxattr(self.group.join(DAEMON), SELF_ENTERED, &mut [0_u8; 0][..]).is_ok();
        self.unit.is_some() || self.in_subgroup && !is_self_entered()
    }

    /// Starts [`JOBS_UNIT`], unless it runs.
    fn start_jobs_unit(&self) -> io::Result<PathBuf> {
        let unit = self.group.with_file_name(JOBS_UNIT);
        start_unit(&unit, &[])?;
        create(&unit.join(JOBS))?;
        Ok(unit)
    }

    /// The cgroup's directory.
    pub fn path(&self) -> &Path {
        &self.group
    }

    /// The directory of a job's cgroup, which contains those of its shim and its processes.
    pub fn job_path(&self, id: &str) -> PathBuf {
        let [own, current] = [&self.group, self.jobs_parent()].map(|parent| parent.join(JOBS).join(id));
        // A daemon of an earlier release may have started the job.
        if own.exists() && !current.exists() { own } else { current }
    }

    /// Whether this process was started in the `daemon` child cgroup.
    pub fn expects_daemon(&self) -> bool {
        self.in_subgroup
    }

    /// Moves the calling daemon into its cgroup, limits its memory, and removes the cgroups of jobs that exited while
    /// no daemon was running.
    ///
    /// # Errors
    /// If a cgroup operation fails.
    pub fn enter_daemon(&self, memory_max: u64) -> io::Result<()> {
        let daemon = self.group.join(DAEMON);
        create(&daemon)?;
        create(&self.group.join(JOBS))?;
        if self.in_subgroup {
            // It is absent unless systemd has been upgraded.
            let _ = rustix::fs::removexattr(&daemon, SELF_ENTERED);
            let limited = enable(&self.group, "memory")
                .and_then(|()| enable(&self.group.join(JOBS), "memory"))
                .and_then(|()| fs::write(daemon.join("memory.max"), memory_max.to_string()));
            if let Err(error) = limited {
                tracing::warn!(%error, "can't limit the daemon's memory");
            }
        } else {
            rustix::fs::setxattr(&daemon, SELF_ENTERED, b"1", rustix::fs::XattrFlags::empty())?;
            fs::write(daemon.join("cgroup.procs"), "0")?;
            let enable_memory =
                |unit: PathBuf| enable(&unit, "memory").and_then(|()| enable(&unit.join(JOBS), "memory"));
            if let Err(error) = self.start_jobs_unit().and_then(enable_memory) {
                tracing::warn!(%error, "can't prepare the limits of jobs");
            }
        }
        for entry in self.unit.iter().chain([&self.group]).flat_map(|it| fs::read_dir(it.join(JOBS))).flatten() {
            let entry = entry?;
            if entry.file_type()?.is_dir() {
                // Fails for running jobs.
                let _ = remove_unpopulated(&entry.path());
            }
        }
        Ok(())
    }

    /// Creates a job's cgroups and moves the calling shim into its own. The shim must have been started by a daemon in
    /// the `daemon` cgroup. The job's limits are not applied yet.
    ///
    /// # Errors
    /// If a cgroup operation fails, or a controller that the limits need is unavailable.
    pub fn enter_job(&self, id: &str, limits: &Limits) -> io::Result<JobCgroup> {
        let jobs = self.jobs_parent().join(JOBS);
        for controller in limits.controllers() {
            enable(self.jobs_parent(), controller)?;
            enable(&jobs, controller)?;
        }
        let group = jobs.join(id);
        let enter = || {
            create(&group)?;
            for controller in limits.controllers() {
                enable(&group, controller)?;
            }
            // Memory is charged when it is allocated, so a limit that is set later needs the controller from the start.
            // The node may not have it.
            let _ = enable(&group, "memory");
            create(&group.join(SHIM))?;
            fs::write(group.join(SHIM).join("cgroup.procs"), "0")
        };
        retry_if_removed(enter)?;
        // One cgroup per shim: if a job migrates back quickly, its earlier processes may still exist.
        let group = group.join(format!("job-{}", std::process::id()));
        Ok(JobCgroup::new(group, *limits, true))
    }

    /// The cgroup of a job's init, if that is outside [`ServiceCgroup::job_path`].
    pub fn borrowed_by(&self, id: &str) -> Option<PathBuf> {
        let mut path = [0; 4096];
        let length = rustix::fs::getxattr(self.job_path(id), BORROWED, &mut path[..]).ok()?;
        Some(str::from_utf8(&path[..length]).ok()?.into())
    }

    /// Removes a job's cgroups. Called by the daemon.
    ///
    /// # Errors
    /// [`io::ErrorKind::ResourceBusy`] while a process is in it.
    pub fn remove_job(&self, id: &str) -> io::Result<()> {
        // A shim that is about to receive the job again has an empty cgroup for its init.
        if !is_populated(&self.job_path(id)) {
            self.borrowed_by(id).map_or(Ok(()), |group| remove_everywhere(&group))?;
        }
        match remove_unpopulated(&self.job_path(id)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            other => other,
        }
    }
}

/// Has systemd delegate the cgroup of a transient service with this directory, unless it exists. The service's only
/// process is in a child cgroup.
///
/// # Errors
/// If `systemd-run` or a cgroup operation fails.
pub fn start_unit(unit: &Path, properties: &[String]) -> io::Result<()> {
    if !unit.exists() {
        let mut command = Command::new("systemd-run");
        command.args(["--quiet", "--collect", "--description=cgroups of migd jobs", "--unit"]);
        command.arg(unit.file_name().unwrap_or_default());
        command.arg("--slice").arg(unit.parent().and_then(Path::file_name).unwrap_or("-.slice".as_ref()));
        let common = ["Type=exec", "Delegate=yes", "KillMode=process", "OOMPolicy=continue", "TasksMax=infinity"];
        command
            .args(
                common
                    .into_iter()
                    .chain(properties.iter().map(String::as_str))
                    .map(|property| format!("--property={property}")),
            )
            .args(["sleep", "infinity"]);
        let output = command.output()?;
        if !output.status.success() {
            return Err(io::Error::other(format!("systemd-run: {}", String::from_utf8_lossy(&output.stderr).trim())));
        }
    }
    create(&unit.join(KEEPER))?;
    for process in fs::read_to_string(unit.join("cgroup.procs"))?.lines() {
        fs::write(unit.join(KEEPER).join("cgroup.procs"), process)?;
    }
    Ok(())
}

/// Whether a child of this cgroup has processes, other than that of [`start_unit`].
pub fn has_jobs(parent: &Path) -> bool {
    fs::read_dir(parent).into_iter().flatten().flatten().any(|it| it.file_name() != KEEPER && is_populated(&it.path()))
}

/// Creates a cgroup with its [namesakes](cgroup_namesakes).
///
/// # Errors
/// As mkdir(2).
pub fn create_everywhere(group: &Path) -> io::Result<()> {
    fs::create_dir_all(group)?;
    cgroup_namesakes(group).filter(|it| it.parent().is_some_and(Path::exists)).try_for_each(|it| create(&it))
}

/// Undoes [`create_everywhere`], also for the cgroup's descendants.
///
/// # Errors
/// [`io::ErrorKind::ResourceBusy`] while a process is in it.
pub fn remove_everywhere(group: &Path) -> io::Result<()> {
    if is_populated(group) {
        return Err(io::ErrorKind::ResourceBusy.into());
    }
    cgroup_namesakes(group).chain([group.to_owned()]).try_for_each(|it| remove(&it))
}

fn is_populated(group: &Path) -> bool {
    fs::read_to_string(group.join("cgroup.events")).is_ok_and(|events| events.contains("populated 1"))
}

/// The directory of a process's cgroup in the v1 memory hierarchy, given its `cgroup` and `mountinfo` files. `None` on
/// a machine that has only cgroup v2.
pub fn v1_memory_group(own: &str, mounts: &str) -> Option<PathBuf> {
    let has_memory = |list: &str| list.split(',').any(|name| name == "memory");
    let mut memberships = own.lines().filter_map(|line| line.split_once(':')?.1.split_once(':'));
    let (_, path) = memberships.find(|(controllers, _)| has_memory(controllers))?;
    sys::mountinfo::parse(mounts.as_bytes())
        .iter()
        .filter(|mount| mount.kind == "cgroup" && mount.has_option("memory"))
        .find_map(|mount| Some(mount.path().join(Path::new(path).strip_prefix(mount.root_path()).ok()?)))
}

/// The cgroup of a job's processes.
#[derive(Debug)]
pub struct JobCgroup {
    group: PathBuf,
    limits: Mutex<Limits>,
    has_init: bool,
    /// Present if it is borrowed.
    loans: Option<Loans>,
    lifted: Mutex<Vec<LiftedQuota>>,
}

impl JobCgroup {
    fn new(group: PathBuf, limits: Limits, has_init: bool) -> JobCgroup {
        JobCgroup { group, limits: Mutex::new(limits), has_init, loans: None, lifted: Mutex::default() }
    }

    /// Puts a job that has no processes yet into the cgroups that are lent to it, if there are any.
    ///
    /// # Errors
    /// If a cgroup operation fails.
    pub fn borrow(self, loans: Loans) -> io::Result<JobCgroup> {
        let (Some(lent), Some(own), Some(name)) = (loans.find(None), self.group.parent(), self.group.file_name())
        else {
            return Ok(self);
        };
        let group = lent.join(name);
        rustix::fs::setxattr(own, BORROWED, group.as_os_str().as_encoded_bytes(), rustix::fs::XattrFlags::empty())?;
        create_everywhere(&group)?;
        let borrowed = JobCgroup { group, loans: Some(loans), ..self };
        borrowed.lift_cpu_limit();
        Ok(borrowed)
    }

    /// Kills its processes, and waits until they have exited.
    ///
    /// # Errors
    /// If a cgroup operation fails, or a process remains.
    pub fn kill(&self) -> io::Result<()> {
        let begun = Instant::now();
        while is_populated(&self.group) {
            if begun.elapsed() > KILL_TIMEOUT {
                return Err(io::ErrorKind::TimedOut.into());
            }
            fs::write(self.group.join("cgroup.kill"), "1")?;
            std::thread::sleep(Duration::from_millis(1));
        }
        Ok(())
    }

    /// Creates the cgroup of an added container beside this one. Its limits are not applied yet.
    ///
    /// # Errors
    /// If a cgroup operation fails, or a controller that the limits need is unavailable.
    pub fn add_container(&self, name: &str, limits: Limits) -> io::Result<JobCgroup> {
        self.enable_controllers(&limits)?;
        let mut group = self.group.clone().into_os_string();
        // A name such as `memory.max` is no interface file with this prefix.
        group.push(format!("-{name}"));
        let group = self.loans.as_ref().and_then(|loans| loans.find(Some(name))).unwrap_or(group.into());
        create_everywhere(&group)?;
        Ok(JobCgroup { loans: self.loans.clone(), ..JobCgroup::new(group, limits, false) })
    }

    /// Its directory.
    pub fn path(&self) -> &Path {
        &self.group
    }

    /// Removes the cgroup of a container that has exited.
    ///
    /// # Errors
    /// As rmdir(2).
    pub fn remove(&self) -> io::Result<()> {
        remove_everywhere(&self.group)
    }

    /// Restricts its processes to a list of CPUs. Call it once the cgroup exists.
    ///
    /// # Errors
    /// If the controller `cpuset` is unavailable, or the lender of this cgroup chooses its CPUs.
    pub fn set_cpus(&self, list: &str) -> io::Result<()> {
        let release = sys::process::kernel_release();
        let version = Vec::from_iter(release.split(['.', '-']).take(2).map_while(|number| number.parse::<u32>().ok()));
        // Before Linux 6.2, enabling the controller would reset the affinities in all other jobs.
        if version[..] < [6, 2][..] || self.loans.is_some() && !self.has_init {
            return Err(io::ErrorKind::Unsupported.into());
        }
        self.enable_above(["cpuset"].into_iter())?;
        fs::write(self.group.join("cpuset.cpus"), list)
    }

    fn enable_controllers(&self, limits: &Limits) -> io::Result<()> {
        self.enable_above(limits.controllers())
    }

    fn enable_above<'a>(&self, mut controllers: impl Iterator<Item = &'a str>) -> io::Result<()> {
        // The service's cgroup, the parent of all jobs' cgroups, and the parent of this one.
        let above: Vec<_> = self.group.ancestors().skip(1).take(3).collect();
        controllers.try_for_each(|controller| above.iter().rev().try_for_each(|it| enable(it, controller)))
    }

    /// Creates the cgroup and moves a process into it. The process's future children inherit it.
    ///
    /// # Errors
    /// If a cgroup operation fails.
    pub fn admit(&self, process: sys::Pid) -> io::Result<()> {
        retry_if_removed(|| {
            create(&self.group)?;
            sys::proc::enter_cgroup(&self.group, process)
        })
    }

    /// Lets the job open only these character devices, by major and minor number. Call it after [`JobCgroup::admit`].
    ///
    /// # Errors
    /// If the kernel can't attach eBPF programs to cgroups.
    pub fn filter_devices(&self, allowed: &[(u16, Option<u16>)]) -> io::Result<()> {
        sys::net::ebpf::filter_devices(fs::File::open(&self.group)?.as_fd(), allowed)
    }

    /// Sets the job's limits.
    ///
    /// # Errors
    /// If a cgroup operation fails.
    pub fn limit(&self) -> io::Result<()> {
        self.restore_lenders_limits();
        self.write(&Limits::default(), &self.limits())
    }

    /// Replaces the job's limits.
    ///
    /// # Errors
    /// If the job uses more memory than the new limit, or a cgroup operation fails. The limits are unchanged then.
    pub fn set_limits(&self, new: Limits) -> io::Result<()> {
        let mut limits = self.limits();
        self.enable_controllers(&new)?;
        if let Some(limit) = new.memory_bytes.filter(|_| new.memory_bytes != limits.memory_bytes)
            && let used = self.used_bytes()
            && used > limit
        {
            let used = used.div_ceil(1 << 20);
            return Err(io::Error::other(format!("it uses {used} MB of memory, so that limit would kill it")));
        }
        // On a job's home node the cgroup may be gone until the processes return.
        if self.group.exists() {
            self.write(&limits, &new).inspect_err(|_| drop(self.write(&new, &limits)))?;
        }
        *limits = new;
        Ok(())
    }

    /// Writes the limits that differ between `old` and `new`.
    fn write(&self, old: &Limits, new: &Limits) -> io::Result<()> {
        let text = |limit: Option<u64>| limit.map_or_else(|| "max".to_owned(), |limit| limit.to_string());
        if new.memory_bytes != old.memory_bytes {
            fs::write(self.group.join("memory.max"), text(new.memory_bytes))?;
            // As in Docker, the job may use as much swap again. A kernel without swap accounting lacks the file.
            let swap = self.group.join("memory.swap.max");
            if swap.exists() && self.loans.is_none() {
                fs::write(swap, text(new.memory_bytes))?;
            }
        }
        if new.milli_cpus != old.milli_cpus {
            let quota_us = new.milli_cpus.map(|share| share.saturating_mul(CPU_PERIOD_US) / 1000);
            fs::write(self.group.join("cpu.max"), format!("{} {CPU_PERIOD_US}", text(quota_us)))?;
        }
        if new.pids != old.pids {
            // The job's init doesn't count.
            fs::write(
                self.group.join("pids.max"),
                text(new.pids.map(|pids| pids.saturating_add(self.has_init.into()))),
            )?;
        }
        Ok(())
    }

    fn limits(&self) -> MutexGuard<'_, Limits> {
        // The limits change by a single assignment.
        self.limits.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Undoes [`JobCgroup::lift_cpu_limit`] in the cgroups that outlast the shim.
    pub fn restore_lenders_limits(&self) {
        self.lifted().clear();
    }

    fn lifted(&self) -> MutexGuard<'_, Vec<LiftedQuota>> {
        self.lifted.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Lifts the CPU limit until the next [`JobCgroup::limit`]. A paused job's processes run the injected syscalls of
    /// its migration, which must not be throttled.
    pub fn lift_cpu_limit(&self) {
        // The lent parent, and the pod around it.
        let around = self.loans.iter().flat_map(|_| self.group.ancestors().skip(1).take(2));
        self.lifted().extend(around.filter_map(LiftedQuota::of));
        if self.limits().milli_cpus.is_some()
            && let Err(error) = fs::write(self.group.join("cpu.max"), "max")
        {
            tracing::warn!(%error, "can't lift the job's CPU limit for the migration");
        }
    }

    /// The number of bytes by which the job's memory usage exceeds its limit, before that limit is applied. Reclaimable
    /// page cache and slab memory are not counted.
    pub fn excess_bytes(&self) -> u64 {
        let limit = self.limits().memory_bytes;
        limit.map_or(0, |limit| self.used_bytes().saturating_sub(limit))
    }

    /// The job's memory that the kernel can't reclaim.
    fn used_bytes(&self) -> u64 {
        let read = |file| fs::read_to_string(self.group.join(file)).unwrap_or_default();
        let used: u64 = read("memory.current").trim().parse().unwrap_or(0);
        let stats = read("memory.stat");
        // `file` includes `shmem`, which is not reclaimable.
        let reclaimable = stat(&stats, "file") + stat(&stats, "slab_reclaimable");
        (used + stat(&stats, "shmem")).saturating_sub(reclaimable)
    }

    /// Whether the OOM killer has killed a process of the job.
    pub fn ran_out_of_memory(&self) -> bool {
        self.oom_kills() > 0
    }

    /// How many of its processes the OOM killer has killed.
    pub fn oom_kills(&self) -> u64 {
        stat(&fs::read_to_string(self.group.join("memory.events")).unwrap_or_default(), "oom_kill")
    }
}

/// The reason why a node can't enforce a job's resource limits.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{reason}")]
pub struct UnsupportedLimits {
    /// The feature that the node lacks.
    pub reason: String,
    /// How the operator can enable that feature.
    pub remedy: &'static str,
}

/// Checks that this node can enforce the limits.
///
/// # Errors
/// The missing feature and a remedy.
pub fn check_limits(limits: &Limits) -> Result<(), UnsupportedLimits> {
    if *limits == Limits::default() {
        return Ok(());
    }
    let refused = |reason, remedy| Err(UnsupportedLimits { reason, remedy });
    let Some(service) = ServiceCgroup::find() else {
        return refused(
            "a manually started daemon can't limit jobs, because it has no delegated cgroup".to_owned(),
            "run it as the packaged service, or start it with: systemd-run -p Delegate=yes -p DelegateSubgroup=daemon \
             migd daemon ...",
        );
    };
    if !service.can_limit() {
        return refused(
            format!("before systemd 254, limits for jobs need the unit {JOBS_UNIT}, which the daemon has not started"),
            "run the daemon with --config, and see its log: systemctl restart migd; journalctl -u migd",
        );
    }
    let controllers = fs::read_to_string(service.jobs_parent().join("cgroup.controllers")).unwrap_or_default();
    let has = |wanted: &&str| controllers.split_whitespace().any(|controller| controller == *wanted);
    match limits.controllers().find(|wanted| !has(wanted)) {
        None => Ok(()),
        Some(missing) => refused(
            format!("the cgroup v2 controller {missing:?} is not available"),
            "boot with these kernel parameters: systemd.unified_cgroup_hierarchy=1 cgroup_no_v1=all cgroup_enable=memory",
        ),
    }
}

/// Reads a value from a flat keyed file such as `memory.stat`; 0 if it is missing.
fn stat(text: &str, name: &str) -> u64 {
    let line = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    line.and_then(|number| number.parse().ok()).unwrap_or(0)
}

/// Enables a controller for a cgroup's children. The cgroup itself must contain no processes.
fn enable(group: &Path, controller: &str) -> io::Result<()> {
    let failed = |error: io::Error| {
        io::Error::new(
            error.kind(),
            format!("can't enable the controller {controller:?} in {}: {error}", group.display()),
        )
    };
    fs::write(group.join("cgroup.subtree_control"), format!("+{controller}")).map_err(failed)
}

/// Retries a step that fails because the daemon concurrently removes the still empty cgroup.
fn retry_if_removed(step: impl Fn() -> io::Result<()>) -> io::Result<()> {
    let mut tries = 1..;
    loop {
        match step() {
            Err(error) if error.kind() == io::ErrorKind::NotFound && tries.next() < Some(CREATE_ATTEMPTS) => {}
            done => return done,
        }
    }
}

fn create(group: &Path) -> io::Result<()> {
    match fs::create_dir(group) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        other => other,
    }
}

/// As [`remove`], but a job that runs also keeps the empty cgroups of its stopped containers.
fn remove_unpopulated(group: &Path) -> io::Result<()> {
    match fs::read_to_string(group.join("cgroup.events"))?.contains("populated 1") {
        true => Err(io::ErrorKind::ResourceBusy.into()),
        false => remove(group),
    }
}

/// Removes a cgroup and its descendants, including any that the job has created.
///
/// The daemon and the lender of a cgroup may do so at the same time, so one that has disappeared counts as removed.
fn remove(group: &Path) -> io::Result<()> {
    match remove_children(group).and_then(|()| fs::remove_dir(group)) {
        Err(error) if matches!(error.raw_os_error(), Some(sys::libc::ENOENT | sys::libc::ENODEV)) => Ok(()),
        other => other,
    }
}

fn remove_children(group: &Path) -> io::Result<()> {
    for entry in fs::read_dir(group)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            remove(&entry.path())?;
        }
    }
    Ok(())
}

/// Whether systemd has delegated this cgroup; see "Delegation" in systemd's CGROUP_DELEGATION.md.
fn is_delegated(group: &Path) -> bool {
    ["trusted.delegate", "user.delegate"].iter().any(|name| {
        let mut value = [0; 8];
        matches!(rustix::fs::getxattr(group, *name, &mut value[..]), Ok(length) if &value[..length] == b"1")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const MOUNTS: &str = "\
25 30 0:23 / /sys rw,nosuid shared:7 - sysfs sysfs rw
29 25 0:26 / /sys/fs/cgroup rw,nosuid shared:9 - cgroup2 cgroup2 rw,nsdelegate";

    #[test]
    fn own_cgroup_is_found_under_the_cgroup2_mount() {
        let group = |own, mounts| cgroup_directory(own, mounts).map(|group| group.to_string_lossy().into_owned());
        assert_eq!(
            group("0::/system.slice/migd.service\n", MOUNTS).as_deref(),
            Some("/sys/fs/cgroup/system.slice/migd.service")
        );
        assert_eq!(group("4:memory:/x\n", MOUNTS), None, "only version 1");
        assert_eq!(group("0::/x\n", "25 30 0:23 / /sys rw - sysfs sysfs rw"), None, "not mounted");
        let part = MOUNTS.replace("0:26 / ", "0:26 /outer ");
        assert_eq!(group("0::/outer/x\n", &part).as_deref(), Some("/sys/fs/cgroup/x"));
        assert_eq!(group("0::/other\n", &part), None);
    }

    #[test]
    fn a_cgroup_is_removed_while_another_thread_removes_its_child() {
        let parent = std::env::temp_dir().join(format!("migd-cgroup-race-{}", std::process::id()));
        let child = parent.join("job");
        (0..500).for_each(|number| fs::create_dir_all(child.join(number.to_string())).unwrap());
        std::thread::scope(|scope| {
            scope.spawn(|| remove_everywhere(&child).unwrap());
            remove_everywhere(&parent).unwrap();
        });
        assert!(!parent.exists());
    }

    #[test]
    fn the_memory_limit_also_limits_swap() {
        let group = std::env::temp_dir().join(format!("migd-cgroup-{}", std::process::id()));
        let swap = group.join("memory.swap.max");
        fs::create_dir_all(&group).unwrap();
        let job = JobCgroup::new(group, Limits { memory_bytes: Some(1 << 26), ..Limits::default() }, true);
        job.limit().unwrap();
        assert!(!swap.exists());
        fs::write(&swap, "max").unwrap();
        job.limit().unwrap();
        let limit = fs::read_to_string(swap).unwrap();
        fs::remove_dir_all(job.group).unwrap();
        assert_eq!(limit, "67108864");
    }

    #[test]
    fn limits_are_replaced_unless_the_job_uses_more_memory() {
        let service = std::env::temp_dir().join(format!("migd-cgroup-update-{}", std::process::id()));
        let group = service.join("jobs/id/job-1");
        fs::create_dir_all(&group).unwrap();
        fs::write(group.join("memory.current"), "3000").unwrap();
        let job = JobCgroup::new(group, Limits { milli_cpus: Some(500), ..Limits::default() }, true);
        let memory = |bytes| Limits { memory_bytes: Some(bytes), ..Limits::default() };
        let results = [4000, 2000].map(|bytes| job.set_limits(memory(bytes)).is_ok());
        let files = ["memory.max", "cpu.max", "../cgroup.subtree_control"];
        let written = files.map(|file| fs::read_to_string(job.group.join(file)).unwrap());
        fs::remove_dir_all(service).unwrap();
        assert_eq!((results, *job.limits()), ([true, false], memory(4000)));
        assert_eq!(written, ["4000", "max 100000", "+memory"]);
    }

    #[test]
    fn only_a_delegated_group_is_used() {
        let service = |own: &str| ServiceCgroup::around(Path::new(own), |group| group == Path::new("/g/migd.service"));
        let group = PathBuf::from("/g/migd.service");
        assert_eq!(
            service("/g/migd.service"),
            Some(ServiceCgroup { group: group.clone(), in_subgroup: false, unit: None })
        );
        assert_eq!(service("/g/migd.service/daemon"), Some(ServiceCgroup { group, in_subgroup: true, unit: None }));
        assert_eq!(service("/g/migd.service/jobs/1"), None);
        assert_eq!(service("/g/session-1.scope"), None);
        assert_eq!(service("/"), None);
    }
}
