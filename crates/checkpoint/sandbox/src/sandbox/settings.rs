//! The resource limits, sysctls and seccomp filter that a user gives a sandbox.

use std::io;

use sys::process;
use sys::process::seccomp::Program;

use super::Sandbox;
use super::container::Container;
use crate::namespaces::settings;

impl Container<'_> {
    /// Sets a resource limit for the programs that start from now on. Restored processes have their own.
    ///
    /// # Errors
    /// As setrlimit(2), if the hard limit can't be raised that far.
    pub fn set_limit(&self, resource: u32, soft: u64, hard: u64) -> io::Result<()> {
        // Raising init's limit finds a refusal now, which would otherwise look like one of execve(2).
        let (own_soft, own_hard) = process::limit(self.sandbox.init, resource)?;
        if hard > own_hard {
            process::set_limit(self.sandbox.init, resource, own_soft, hard)?;
        }
        self.change(|entry| {
            entry.limits.get_mut(resource as usize).into_iter().for_each(|it| *it = Some((soft, hard)))
        });
        Ok(())
    }

    /// Gives the programs that start from now on an `oom_score_adj`. Init and the caller get it too if theirs is higher,
    /// because no program outlives them.
    ///
    /// # Errors
    /// Without the privilege to lower a score.
    pub fn set_oom_score(&self, score: i32) -> io::Result<()> {
        for path in [self.sandbox.init, sys::Pid::this()].map(|pid| format!("/proc/{pid}/oom_score_adj")) {
            if std::fs::read_to_string(&path)?.trim().parse().is_ok_and(|own: i32| own > score) {
                std::fs::write(path, score.to_string())?;
            }
        }
        self.change(|entry| entry.oom_score_adjust = Some(score));
        Ok(())
    }

    /// Has an added container start in the PID namespace of the first. Its other processes then outlast its main one.
    pub fn share_pids(&self) {
        self.change(|entry| entry.shares_pids = true);
    }

    /// Gives the programs that start from now on a seccomp filter. It migrates as if they had installed it themselves.
    pub fn set_filter(&self, filter: Program) {
        self.change(|entry| entry.filter = Some(filter));
    }
}

impl Sandbox {
    /// Sets a sysctl, such as `net.core.somaxconn`, in the sandbox's namespaces.
    ///
    /// # Errors
    /// If it is none of those that migrate, or the kernel lacks it or rejects the value.
    pub fn set_sysctl(&self, name: &str, value: &str) -> io::Result<()> {
        settings::set(self.init, name, value)
    }
}
