//! The examples at the end of each command's help. `make examples` runs them in a lab.

use clap::Command;

/// The commands, and their examples with one per line.
const EXAMPLES: &[(&str, &str)] = &[
    (
        "migd",
        "migd run -d --name web -- python3 -m http.server 80
         migd move web b
         migd help move",
    ),
    (
        "migd run",
        "migd run -d --name web -p 8080:80 -- python3 -m http.server 80
         migd run -d --name cache --node b -m 512m -- redis-server    # start it on node b
         migd run -d --name db --restart=always --wait -- redis-server
         migd run -d --name queue --image redis:7 -- --appendonly yes
         migd run --rm -it bash",
    ),
    (
        "migd ps",
        "migd ps -a
         migd ps web cache
         migd ps -q -f node=a -f state=running",
    ),
    ("migd top", "migd top"),
    (
        "migd stats",
        "migd stats web cache
         migd stats --nodes
         migd stats --json | jq '.jobs[] | {name, cpus: .load.cpu_used}'",
    ),
    (
        "migd inspect",
        "migd inspect web cache
         migd inspect --sockets web
         migd inspect --json web | jq -r .address",
    ),
    (
        "migd logs",
        "migd logs -f --tail 20 web
         migd logs -t --since 5m web cache",
    ),
    (
        "migd history",
        "migd history -n 20
         migd history web --since 1h --json",
    ),
    (
        "migd events",
        "migd events --since 10m
         migd events -f --filter type=job --filter event=exit",
    ),
    (
        "migd pcap",
        "migd pcap -w web.pcapng web
         migd pcap -w - web | tcpdump -nr -",
    ),
    (
        "migd kill",
        "migd kill -HUP cache
         migd kill -9 web cache",
    ),
    (
        "migd upgrade",
        "migd upgrade web -- python3 -m http.server 80 --directory /srv
         migd upgrade db --hold -e TZ=UTC",
    ),
    ("migd restart", "migd restart web cache"),
    ("migd refresh", "migd refresh web"),
    (
        "migd rm",
        "migd stop web && migd rm web
         migd rm -f cache",
    ),
    (
        "migd move",
        "migd move web b
         migd move web cache c
         migd move web best
         migd move db b --dry-run
         migd move db b --max-downtime 500ms --if-needed",
    ),
    (
        "migd checkpoint",
        "migd checkpoint cache -o /srv/cache.job --leave-running
         migd checkpoint cache -o /srv/cache.job",
    ),
    (
        "migd restore",
        "migd checkpoint cache -o /srv/cache.job
         migd restore /srv/cache.job --node b",
    ),
    (
        "migd drain",
        "migd drain a --dry-run
         migd drain a --timeout 10m",
    ),
    ("migd undrain", "migd undrain --return a"),
    (
        "migd doctor",
        "migd doctor
         migd doctor b",
    ),
    (
        "migd status",
        "migd status
         migd status web",
    ),
    ("migd version", "migd version"),
    (
        "migd completion",
        "source <(migd completion bash)
         migd completion zsh > _migd
         migd completion fish > migd.fish",
    ),
    ("migd daemon", "migd daemon --config /etc/migd/migd.toml"),
    ("migd nodes", "migd nodes"),
    ("migd node ls", "migd node ls --json"),
    ("migd node drain", "migd node drain a"),
    ("migd node undrain", "migd node undrain a"),
    (
        "migd node lend",
        "migd node lend b
         migd node lend c --host-cpus 2 --host-memory 8g --idle 15m",
    ),
    ("migd node unlend", "migd node unlend b"),
    (
        "migd balance on",
        "migd balance on
         migd balance on --policy pack --max-downtime 200ms",
    ),
    ("migd balance off", "migd balance off"),
    ("migd balance once", "migd balance once --dry-run"),
    ("migd balance status", "migd balance status"),
    ("migd node forget", "migd node forget b"),
    ("migd image ls", "migd image ls"),
    ("migd image pull", "migd image pull redis:7"),
    ("migd image import", "migd image import app.tar app:2"),
    ("migd image rm", "migd image rm app:2"),
    ("migd image prune", "migd image prune --all"),
    ("migd volume ls", "migd volume ls"),
    ("migd volume create", "migd volume create data --size 20g"),
    ("migd volume resize", "migd volume resize data --size 40g"),
    ("migd volume convert", "migd volume convert db /srv/db"),
    ("migd volume revert", "migd volume revert db"),
    (
        "migd volume export",
        "migd volume export data -o data.tar
         migd volume export data wal | gzip > both.tar.gz",
    ),
    (
        "migd volume import",
        "migd volume import copy data.tar
         migd volume import wal both.tar.gz --replace",
    ),
    ("migd fetch", "migd fetch web"),
    (
        "migd cp",
        "migd cp web:/etc/hosts hosts
         migd cp hosts web:/tmp/
         migd cp web:/etc/hosts - | tar -tv",
    ),
    ("migd volume inspect", "migd volume inspect data"),
    ("migd volume rm", "migd volume rm data"),
    ("migd volume prune", "migd volume prune"),
    ("migd addr ls", "migd addr ls"),
    ("migd addr blocks", "migd addr blocks"),
    ("migd addr reserve", "migd addr reserve web 10.77.8.8"),
    ("migd addr release", "migd addr release web"),
    ("migd addr add", "migd addr add 10.78.0.0/16"),
    ("migd addr rm", "migd addr rm 10.78.0.0/16"),
    ("migd addr check", "migd addr check --repair"),
    ("migd cluster init", "migd cluster init --prefix 192.168.1.64/27"),
    ("migd cluster join", "migd cluster join 192.168.1.10 --token migd1-..."),
    ("migd cluster status", "migd cluster status"),
    ("migd cluster token", "migd cluster token --ttl 10m"),
    ("migd cluster token ls", "migd cluster token ls"),
    ("migd cluster token rm", "migd cluster token rm ID"),
    ("migd cluster expel", "migd cluster expel b"),
    ("migd cluster secure", "migd cluster secure"),
    ("migd cluster backup", "migd cluster backup /root/cluster.json"),
    ("migd cluster restore", "migd cluster restore /root/cluster.json"),
    ("migd cluster takeover", "migd cluster takeover --forget a"),
    ("migd cluster nat", "migd cluster nat off"),
    ("migd cluster migrate-store", "migd cluster migrate-store etcd:http://192.168.1.20:2379"),
    ("migd lab up", "migd lab up --nodes 3 --disks separate"),
    ("migd lab exec", "migd lab exec client1 -- ip route"),
    ("migd lab reboot", "migd lab reboot B"),
    (
        "migd lab route",
        "migd lab up --network cloud
         migd lab route B",
    ),
    ("migd lab status", "migd lab status"),
    ("migd lab down", "migd lab down"),
    ("migd demo", "migd demo --dataset-mb 64"),
    ("migd bench", "migd bench rr --rounds 1 --interval-ms 100"),
];

/// Appends the examples to the help of `root` and its subcommands.
pub fn add(root: Command) -> Command {
    add_to(root, "migd")
}

fn add_to(command: Command, path: &str) -> Command {
    let command = command.mut_subcommands(|subcommand| {
        let path = format!("{path} {}", subcommand.get_name());
        add_to(subcommand, &path)
    });
    let Some((_, lines)) = EXAMPLES.iter().find(|(name, _)| *name == path) else { return command };
    let before = command.get_after_help().map(|text| format!("{text}\n\n")).unwrap_or_default();
    let heading = if lines.contains('\n') { "Examples:" } else { "Example:" };
    let lines: String = lines.lines().map(|line| format!("\n  {}", line.trim_start())).collect();
    command.after_help(format!("{before}{heading}{lines}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn visit(command: &Command, path: &str, paths: &mut Vec<String>) {
        let has_example = command.get_after_help().is_some_and(|text| text.to_string().contains("Example"));
        // One example stands for all benchmarks.
        let is_exempt = command.is_subcommand_required_set() || path.starts_with("migd bench ");
        assert!(has_example || is_exempt, "the help of `{path}` has no example");
        paths.push(path.to_owned());
        for subcommand in command.get_subcommands().filter(|subcommand| !subcommand.is_hide_set()) {
            visit(subcommand, &format!("{path} {}", subcommand.get_name()), paths);
        }
    }

    #[test]
    fn every_command_has_an_example() {
        let mut paths = Vec::new();
        visit(&crate::cli::definition(), "migd", &mut paths);
        for (path, _) in EXAMPLES {
            assert!(paths.iter().any(|known| known == path), "there is no command `{path}`");
        }
    }
}
