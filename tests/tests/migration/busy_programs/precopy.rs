//! Changes a job after its idle state has been sent, and before the pause.

use std::time::Duration;

use tests::Fixture;
use tests::cli::expect;
use tests::python::Python;

/// Keeps enough memory dirty for a second round of about two seconds.
const DIRTY: &str = "
import threading
ballast, is_changed = bytearray(os.urandom(16 << 20)), threading.Event()
def dirty():
    while not is_changed.wait(0.05): ballast[:8 << 20:4096] = os.urandom(2048)
threading.Thread(target=dirty).start()";

/// Migrates a new job from A to B, and calls `change` in the second round.
pub fn migrate_with_change(fixture: &Fixture, job: &mut Python, change: impl FnOnce(&mut Python)) {
    const NAMESPACE: &str = "os.readlink('/proc/self/ns/pid')";
    job.run(DIRTY);
    let source = job.run(NAMESPACE);
    let arguments = ["move", "job", "B", "--bandwidth", "4MB/s", "--no-throttle", "--timeout", "5m"];
    std::thread::scope(|scope| {
        let migration = scope.spawn(|| expect(fixture, "A", &arguments, 0));
        while !migration.is_finished() && !fixture.state_logs().contains("round copied") {
            std::thread::sleep(Duration::from_millis(50));
        }
        change(job);
        assert_eq!(job.run(NAMESPACE), source, "the change came too late");
        job.run("is_changed.set()");
    });
}
