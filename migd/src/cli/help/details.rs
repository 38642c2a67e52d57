//! The text that follows the options in the help of top-level commands. Indented lines are preformatted.

pub const RUN_HELP: &str = "\
Without -d, migd prints the job's output, forwards input and signals to it, and exits with its status, also across \
migrations.

Exit status:
  the job's status, or 128+N if signal N killed it
  125  migd failed
  126  the program is not executable
  127  the program was not found";

pub const PCAP_HELP: &str = "\
Writes pcapng for tcpdump and Wireshark. The capture continues across migrations, with one section per node. Packets \
can exceed the MTU (segmentation and receive offload), and outgoing checksums can be incomplete (checksum offload). If \
the output is read too slowly, packets are dropped and counted in the file. A job can have eight captures at a time.";

pub const PORT_FORWARD_HELP: &str = "\
Runs until Ctrl-C, on any node. The job sees the connections as coming from its own loopback. A migration resets the \
open connections, and new ones reach the job on its new node. A job can have 256 forwarded connections at a time.

Examples:
  migd port-forward db 5432
  migd port-forward web 8080:80 :9090";

pub const KILL_HELP: &str = "\
As with kill(1), -9 and -HUP are short for --signal 9 and --signal HUP. \
The signal is sent to the job's main process. If that process has exited, for example because the program daemonized, \
the signal is sent to its orphaned children. KILL is sent to all processes of the job. \
After TERM, INT, KILL or its --stop-signal, a job is not restarted, whatever its restart policy.";

pub const MOVE_HELP: &str = "\
The job's volumes and temporary files are copied with it. --volume, --ship and --close-socket also apply to the job's \
later migrations. Several jobs migrate one after the other; the exit status is that of the first failure.

Limits that are not given are taken from the source node's configuration; the value `none` lifts one.

Exit status:
  0    migrated (with --dry-run: the job can migrate; with --cancel: cancelled)
  1    error, or the job is already on the target and --if-needed was not given
  3    refused; the job is still running on the source
  4    aborted, cancelled or over a limit; the job is still running on the source
  130  interrupted by Ctrl-C; the migration continues";

pub const CHECKPOINT_HELP: &str = "\
The job stops once the file is on disk. Its name and address remain reserved until `migd restore` or `migd rm`. \
Connections resume after a restore if their clients have not timed out. The file contains all of the job's memory, so \
only its owner can read it.

Exit status:
  0  checkpointed
  1  error
  3  refused
  4  aborted

After 1, 3 and 4, the job is still running and no file was written.";

pub const RESTORE_HELP: &str = "\
The job gets its name and address back, on any node. A job that is already running cannot be restored. The file is not \
modified.

Exit status:
  0  restored
  1  error
  3  refused
  4  aborted";

pub const DRAIN_HELP: &str = "\
If any job cannot migrate, the command lists those jobs and migrates none, unless --keep-going is given. The node \
accepts no jobs until `migd undrain NODE`, even after a reboot. To continue after Ctrl-C or a timeout, run the command \
again on any node.

The limits apply to each migration separately. Those that are not given are taken from the source node's \
configuration; the value `none` lifts one.

Exit status:
  0    the node is empty (with --dry-run: all jobs can migrate)
  1    error
  3    refused, because some jobs cannot migrate
  4    jobs remain on the node
  124  timed out
  130  interrupted by Ctrl-C";

pub const DOCTOR_HELP: &str = "\
Also works if the daemon is not running.

Exit status:
  0  no problems found
  1  error
  3  problems found";
