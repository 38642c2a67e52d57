//! The options of `docker run` that have no meaning in migd, and their substitutes.

use clap::error::{ContextKind, ContextValue, ErrorKind};

const SUBSTITUTES: [(&[&str], &str); 14] = [
    (
        &["--network", "--net", "--link", "--network-alias", "--net-alias"],
        "all jobs share one network and resolve each other's names; use --name, -p to publish a port, and --allow to \
         limit its clients",
    ),
    (&["--ip", "--ip6"], "use --address"),
    (&["--mac-address"], "a job's traffic is routed, so other machines never see its MAC address; omit the option"),
    (&["--expose"], "other jobs reach all ports of a job; omit the option, or publish the port with -p"),
    (&["-P", "--publish-all"], "publish each port with -p NODE_PORT:PORT"),
    (
        &["--dns", "--dns-search", "--dns-option", "--dns-opt"],
        "a job uses the resolver of its current node; use --add-host, or -v FILE:/etc/resolv.conf:ro",
    ),
    (&["--volumes-from"], "a volume has one job at a time; stop that job, and use -v NAME:PATH from `migd volume ls`"),
    (&["--privileged"], "a job that uses its node's devices can't migrate; add single capabilities with --cap-add"),
    (
        &["--device", "--device-cgroup-rule", "--gpus"],
        "the state of a device can't migrate; run the program without migd",
    ),
    (
        &["--pid", "--ipc", "--uts", "--userns", "--cgroupns"],
        "a job's namespaces migrate with it, so it can't share them; use `migd exec` to run a program in them",
    ),
    (&["--log-driver", "--log-opt"], "a job's log migrates with it; read it with `migd logs --follow`"),
    (&["--cpuset-cpus", "--cpuset-mems"], "the numbers of CPUs differ between nodes; use --cpus"),
    (&["--platform"], "all nodes are linux/amd64; omit the option"),
    (&["--cidfile"], "`migd run -d` prints the ID; redirect its output"),
];

/// Replaces the error for an unknown option of `migd run`, if that is one of Docker's.
pub fn explain(error: clap::Error) -> clap::Error {
    let (ErrorKind::UnknownArgument, Some(ContextValue::String(option))) =
        (error.kind(), error.get(ContextKind::InvalidArg))
    else {
        return error;
    };
    match SUBSTITUTES.iter().find(|(names, _)| names.contains(&option.as_str())) {
        Some((_, substitute)) => {
            clap::Error::raw(error.kind(), format!("migd run has no option '{option}'\n\n{substitute}\n"))
        }
        None => error,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_option_is_refused_with_its_substitute() {
        for (names, substitute) in SUBSTITUTES {
            for line in names.iter().flat_map(|name| [format!("{name} x"), format!("{name}=x")]) {
                let words = format!("migd run -d {line} --image redis");
                let error = crate::cli::parse(words.split(' ').map(Into::into).collect()).unwrap_err();
                assert!(error.use_stderr() && error.to_string().contains(substitute), "{line}: {error}");
            }
        }
    }
}
