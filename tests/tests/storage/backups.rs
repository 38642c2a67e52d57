//! Volumes and files as tar streams: `migd volume export` and `import`, `migd cp`, and `migd checkpoint --volumes`.

use std::fs::File;
use std::io::{Read, Write};
use std::process::Command;
use std::time::Duration;

use serde_json::json;
use tests::fixture::{binary, text};
use tests::terminal::Terminal;
use tests::{Fixture, image};

const FUNCTIONS: &str = r#"
    set -eo pipefail
    trap 'echo "line $LINENO failed: $BASH_COMMAND" >&2' ERR
    until_() { for _ in $(seq 1200); do eval "$1" && return; sleep 0.05; done; false; }
    equal() { [ "$1" = "$2" ] || { echo "$1 is not $2" >&2; false; }; }
    # The command must fail with these words.
    fails() {
        if "${@:2}" 2>$SHARED/said; then echo "it has succeeded" >&2; return 1; fi
        grep -qF -- "$1" $SHARED/said || { cat $SHARED/said >&2; false; }
    }
    # Prints a file of a volume.
    show() { migd volume export $1 | tar -xO ./$2; }
    # Prints all that the node keeps about volumes.
    kept() { find $VOLUMES -mindepth 1 -not -name exports -printf '%P\n' | sort; }
"#;

/// Fills the current directory with every kind of entry.
const VARIETY: &str = r#"
import os, socket, struct
long = 'd' * 200 + '/' + 'f' * 250
os.mkdir('d' * 200, 0o2750)
for name in [long, b'not-\xff-utf8\n', b'\xfe' * 150, 'plain']:
    open(name, 'w').write(repr(name))
open('empty', 'w')
os.link(long, 'hard'); os.symlink(long, 'soft'); os.symlink('/nowhere', 'dangling'); os.mkfifo('fifo')
socket.socket(socket.AF_UNIX).bind('socket')
with open('sparse', 'wb') as file:
    for at in [5000, 3 << 20]:
        file.seek(at); file.write(b'data')
    file.truncate(8 << 20)
os.chown('plain', 3000000000, 77); os.chmod('plain', 0o4751); os.chown('soft', 5, 6, follow_symlinks=False)
os.setxattr('plain', 'user.a=b%25', b'\n\0\xff'); os.setxattr('plain', 'user.empty', b'')
acl = struct.pack('<I' + 'HHi' * 5, 2, 1, 7, -1, 2, 5, 1234, 4, 0, -1, 16, 5, -1, 32, 0, -1)
os.setxattr('empty', 'system.posix_acl_access', acl); os.setxattr('d' * 200, 'system.posix_acl_default', acl)
os.utime('fifo', ns=(0, -1500000001)); os.utime('empty', ns=(0, 9000000000123456789))
os.chown('.', 33, 34); os.chmod('.', 0o750)
"#;

/// Prints all that an archive must keep of the current directory.
const LISTING: &str = r#"
import hashlib, os, stat
for path in sorted([b'.'] + [top + b'/' + name for top, one, other in os.walk(b'.') for name in one + other]):
    it = os.lstat(path)
    if stat.S_ISSOCK(it.st_mode): continue
    names = sorted(name for name in os.listxattr(path, follow_symlinks=False) if name != 'trusted.migd.copy')
    print(path, oct(it.st_mode), it.st_uid, it.st_gid, it.st_nlink, it.st_mtime_ns, it.st_blocks < 100,
          [(name, os.getxattr(path, name)) for name in names], stat.S_ISLNK(it.st_mode) and os.readlink(path),
          stat.S_ISREG(it.st_mode) and hashlib.md5(open(path, 'rb').read()).hexdigest())
"#;

/// Writes a counter to one volume and then to another, so the first is never behind.
const COUNTER: &str = "
import itertools, os, time
files = [os.open(f'/srv/{name}/count', os.O_WRONLY | os.O_CREAT) for name in ['one', 'two']]
for count in itertools.count():
    for file in files: os.pwrite(file, b'%12d' % count, 0)
    time.sleep(0.0005)
";

/// Writes archives whose entries try to leave their directory.
const ESCAPES: &str = "
from tarfile import DIRTYPE, LNKTYPE, REGTYPE, SYMTYPE, TarInfo, open
def write(file, *entries):
    with open(file, 'w') as archive:
        for name, kind, link in entries:
            entry = TarInfo(name); entry.type = kind; entry.linkname = link; archive.addfile(entry)
write('parent.tar', ('a/../../victim', REGTYPE, ''))
write('absolute.tar', ('/srv/outside/victim', REGTYPE, ''))
write('symlink.tar', ('link', SYMTYPE, '/srv/outside'), ('link/victim', REGTYPE, ''))
write('directory.tar', ('link', SYMTYPE, '/srv/outside'), ('link', DIRTYPE, ''))
write('hard.tar', ('link', LNKTYPE, '/srv/outside/victim'))
write('both.tar', ('link', SYMTYPE, '/srv/outside'), ('hard', LNKTYPE, 'link/victim'))
write('overwrite.tar', ('link', SYMTYPE, '/srv/outside/victim'), ('link', REGTYPE, ''))
";

/// Runs a bash script in a node's /srv. All nodes see the directory `$SHARED`.
#[track_caller]
fn run(fixture: &Fixture, node: &str, script: &str) -> String {
    let (control, binary) = (fixture.lab.control(node), binary());
    let path = format!("{}:/usr/sbin:/usr/bin:/bin", binary.parent().expect("a directory").display());
    let mut command = Command::new("timeout");
    command.args(["600", "bash", "-c", &format!("{FUNCTIONS}\ncd /srv\n{script}")]).env_remove("MIGD_NODE");
    command.env("PATH", path).env("SHARED", fixture.directory.path()).env("MIGD_SOCKET", &control);
    command.env("VOLUMES", host::paths::StatePaths::new(control.parent().expect("a directory")).volumes());
    command.envs([("VARIETY", VARIETY), ("LISTING", LISTING), ("COUNTER", COUNTER), ("ESCAPES", ESCAPES)]);
    let output = fixture.lab.inside(node, || command.output()).expect("bash starts");
    assert!(output.status.success(), "on node {node}: {}\n{}", text(&output.stdout), text(&output.stderr));
    text(&output.stdout)
}

#[test]
fn an_export_keeps_every_attribute_and_is_one_point_in_time() {
    let fixture = Fixture::new();
    let script = r#"
        migd run -d --node B --name writer -v one:/srv/one -v /srv/two -v data:/srv/data -- python3 -c "$COUNTER"
        migd exec -w /srv/data writer python3 -c "$VARIETY"
        migd exec -w /srv/data writer python3 -c "$LISTING" >expected
        migd volume export data -o data.tar 2>said
        grep -q 'further volumes' said
        equal $(stat -c %a data.tar) 600
        mkdir tree; tar -xpf data.tar -C tree --xattrs --xattrs-include='*' --warning=no-timestamp 2>&1 | diff - /dev/null
        (cd tree; python3 -c "$LISTING") | diff - expected
        migd volume export data | migd volume import copy
        migd run --rm -v copy:/srv/copy -- sh -c 'cd /srv/copy; python3 -c "$0"' "$LISTING" | diff - expected
        for format in gnu posix; do tar -cS -H $format -C tree sparse | migd volume import $format; done
        for format in gnu posix; do show $format sparse | cmp - tree/sparse; done

        migd volume export one /srv/two >both.tar
        ahead=$(( $(tar -xOf both.tar one/count) - $(tar -xOf both.tar srv/two/count) ))
        [[ $ahead = [01] ]]
        fails 'has the volumes one, /srv/two' migd volume import three both.tar
        fails 'are on the nodes' migd volume export one copy >/dev/null
        fails 'in use by job writer on node B' migd volume import one both.tar --replace
        script -qc 'migd volume export one' /dev/null | grep -q 'is a terminal'

        migd stop -t 0 writer
        fails --replace migd volume import one both.tar
        for volume in one /srv/two; do migd volume import $volume both.tar --replace; done
        equal "$(show one count)" "$(tar -xOf both.tar one/count)"
        equal "$(show /srv/two count)" "$(tar -xOf both.tar srv/two/count)"
        migd volume import data both.tar --replace --from one 2>said
        migd start writer
        equal "$(migd exec writer ls /srv/data)" count
        migd volume prune
        migd run --rm -v $(migd volume ls -q | grep ^data-):/srv/old -- sh -c 'cd /srv/old; python3 -c "$0"' "$LISTING" | diff - expected
        $(grep -o 'migd volume rm .*' said)
        migd move writer A
    "#;
    run(&fixture, "A", script);
    run(&fixture, "B", r#"equal "$(ls -A . $VOLUMES/exports | grep -c migd-import)$(ls $VOLUMES/exports)" 0"#);
    run(&fixture, "B", "test -s two.before-import-*/count");
}

#[test]
fn a_bad_archive_changes_nothing() {
    let fixture = Fixture::with_nodes(1);
    let script = r#"
        mkdir outside tree; echo safe >outside/victim; echo old >tree/file; tar -cf good.tar -C tree .
        migd volume create data --size 16m; migd volume import data good.tar
        kept >before
        refused() { fails "$1" migd volume import data --replace $2; }
        for bytes in 700 1536 2048; do head -c $bytes good.tar | refused 'is truncated'; done
        refused 'is empty' /dev/null; tar -cT /dev/null | refused 'is empty'
        gzip <good.tar | cat - good.tar | refused 'gzip data is damaged'
        xz <good.tar | head -c -1 | refused 'xz data is truncated'
        truncate -s 20M zeros; tar --zstd -cf bomb zeros; refused 'too large' bomb
        cat good.tar good.tar | refused 'follows its end marker'
        head -c 20M /dev/urandom >tree/large; tar -cf large.tar -C tree .
        refused 'too large' large.tar
        python3 -c "$ESCAPES"
        refused 'must not contain' parent.tar; refused 'No such file' hard.tar
        for name in symlink both; do refused 'symbolic link' $name.tar; done
        refused "can't replace" directory.tar
        kept | diff - before
        equal $(show data file) old
        migd volume import data absolute.tar --replace; show data srv/outside/victim
        equal $(show $(migd volume ls -q | grep ^data-) file) old
        migd volume import data overwrite.tar --replace
        equal "$(cat outside/*) $(stat -c '%h %a' outside/*)" 'safe 1 644'

        # An export that fails after it has begun.
        migd volume import data large.tar --replace --size 64m
        mkfifo pipe
        fails meanwhile migd volume export data -o pipe &
        { head -c 1; migd run --rm -v data:/srv/data true </dev/null >&2; cat; } <pipe >cut.tar
        wait $!
        fails 'Unexpected EOF' tar -tf cut.tar

        migd run -d -v data:/srv/data sleep 999
        mkdir -p $VOLUMES/exports; mount -t tmpfs -o size=8m small $VOLUMES/exports
        fails 'MB are needed' migd volume export data -o before
        grep -q img before
    "#;
    run(&fixture, "A", script);
}

#[test]
fn cp_follows_the_rules_of_docker() {
    let fixture = Fixture::new();
    let image = image::build(&fixture, "box", "ln -s /etc outward; ln -s ../../../etc/old up", json!({}));
    let script = r#"
        mkdir -p tree/sub; echo one >tree/sub/file; ln -s sub/file tree/link; chown -R 7:8 tree; chmod 4755 tree/sub/file
        inside() { migd exec box sh -c "$1" | xargs; }
        migd cp tree box:/new; migd cp tree box:new; migd cp tree/. box:/tmp; migd cp -a tree/sub/file box:/kept
        equal "$(inside 'ls /new /tmp')" '/new: link sub tree /tmp: link sub'
        equal "$(inside 'stat -c %u:%a /new/sub/file /kept')" '0:755 7:4755'
        migd cp tree/link box:/srv/; migd cp -L tree/link box:/srv/data
        equal "$(inside 'readlink /srv/link; cat /srv/data/link')" 'sub/file one'
        fails 'is a file' migd cp tree box:/kept
        fails 'not a directory' migd cp tree/sub/file box:/missing/
        fails 'No such file' migd cp tree box:/missing/deeper
        fails 'No such file' migd cp box:/missing here
        fails 'neither a directory' migd cp box:/kept /dev/null

        # Links are resolved in the job's root.
        migd cp -L box:/up old; migd cp box:/up up; migd cp box:/outward/conf.d/. conf
        equal "$(cat old conf/one | xargs) $(readlink up)" 'old one ../../../etc/old'
        migd cp tree/sub/file box:/outward/from-cp; migd cp tree/sub/file box:/up
        equal "$(inside 'cat /etc/from-cp /etc/old')" 'one one'

        migd run -d --name plain -v data:/srv/data sleep 999
        migd cp box:/new - | migd cp - plain:/srv/data
        equal $(show data new/sub/file) one
        tar -c tree | head -c 1000 | fails truncated migd cp - plain:/srv/data
        tar -cz tree | head -c -1 | fails 'nothing was changed' migd cp - plain:/srv/data
        equal "$(migd exec plain ls -A /srv/data)" new
        tar -cz tree | migd cp - plain:/srv/data; equal $(show data tree/sub/file) one

        migd cp box:/ whole; migd cp -a box:/ exact
        equal $(cat whole/kept) one; [ ! -e whole/dev/null ]; [ -c exact/dev/null ]
        fails 'only -a' migd cp box:/dev/null null

        # Jobs that don't run.
        migd stop -t 0 plain box
        migd cp plain:/srv/data/new/sub/file box-file; migd cp box-file plain:/srv/data; equal $(show data box-file) one
        migd cp -L box:/up old; equal $(cat old) one
        migd cp box-file box:/outward; migd start box; equal $(inside 'cat /etc/box-file') one
    "#;
    run(&fixture, "B", &format!("migd run -d --name box --image {image} -- sleep 999"));
    run(&fixture, "A", script);
}

#[test]
fn cp_writes_a_mounted_file_in_place_or_refuses() {
    let fixture = Fixture::new();
    let image = image::build(&fixture, "box", "", json!({}));
    let script = r#"
        echo 'the first text' | tee writable >fixed; chown 7 writable; mkdir new; ln -s x link
        migd run -d --name box --image $image --read-only -v /srv/writable:/etc/writable -v /srv/fixed:/etc/fixed:ro -- sleep 999
        copy() {
            echo $1 | tee new/writable >new/fixed
            migd cp new/writable box:/etc
            fails read-only migd cp new/fixed box:/etc/fixed
            fails 'mount point' migd cp - box:/etc < <(tar -c --transform s/link/writable/ link)
            echo other >new/writable; tar -cz -C new writable | head -c -1 | fails truncated migd cp - box:/etc
        }
        check() { equal "$(migd exec box cat /etc/writable /etc/fixed | xargs)" "$1 the first text"; }
        copy running; check running; equal $(cat writable) running
        migd move box B; copy moved; check moved
        migd move box A; equal $(cat writable) moved
        migd stop -t 0 box; copy stopped
        migd start box; check stopped
        equal "$(stat -c %u writable) $(cat writable fixed | xargs)" '7 stopped the first text'
    "#;
    run(&fixture, "A", &format!("image={image}{script}"));
}

#[test]
fn a_long_path_is_exported_imported_and_migrated() {
    let script = r#"
        migd run -d --name job -v data:/srv/data sleep 999
        deep() { migd exec $1 python3 -c "if True:
            import os; os.chdir('/srv/data')
            for _ in range(30): os.makedirs('d' * 200, exist_ok=True); os.chdir('d' * 200)
            file = open('file', 'a+'); file.write('x'); file.seek(0); print(file.read())"; }
        equal $(deep job) x
        migd volume export data | migd volume import copy
        equal "$(ls $VOLUMES/exports)" ''
        migd run -d --name other -v copy:/srv/data sleep 999; equal $(deep other) xx
        migd move job B; equal $(deep job) xx
        migd move job A; equal $(deep job) xxx
    "#;
    run(&Fixture::new(), "A", script);
}

#[test]
fn a_checkpoint_with_volumes_restores_its_data_and_keeps_the_newer() {
    let fixture = Fixture::new();
    let script = r#"
        migd run -d --node B --name job -v one:/srv/one -v /srv/two -- python3 -c "$COUNTER"
        until_ 'migd exec job test -s /srv/two/count'
        migd exec job sh -c 'echo old | tee /srv/one/file /srv/two/file'
        migd checkpoint job -o job.file --volumes --leave-running
        equal "$(ls job.file*)" job.file
        equal "$(head -c 12 job.file | tail -c 1 | od -An -tu1 | xargs)" 3
        migd exec job sh -c 'echo new | tee /srv/one/file /srv/two/file'
        fails 'runs on node B' migd restore job.file
        migd kill -9 job; migd wait job
        head -c -1 job.file >short; fails incomplete migd restore short
        { cat short; echo; } >damaged; fails damaged migd restore damaged

        # The printed command works at once, although the job's node has yet to update the job's manifest.
        said=$(migd restore job.file 2>&1)
        $(grep -o 'migd volume rm [a-z0-9-]*' <<<$said) --dry-run
        equal "$(migd exec job cat /srv/one/file /srv/two/file | xargs)" 'old old'
        equal "$(show $(migd volume ls -q | grep ^one-) file) $(cat two.before-restore-*/file)" 'new new'
        migd volume rm $(migd volume ls -q | grep ^one-)
        migd restart -t 0 job
        equal $(migd exec job cat /srv/one/file) old

        # Unchanged volumes are used as they are.
        migd checkpoint job -o job.file --volumes
        migd volume ls -q >before
        migd restore job.file --node B
        migd volume ls -q | diff - before
    "#;
    run(&fixture, "A", script);
}

#[test]
#[ignore = "slow: starts a container and Python several times"]
fn a_checkpoint_restores_a_container_and_sqlite_after_their_volumes_were_removed() {
    let fixture = Fixture::new();
    let image = image::build(&fixture, "box", "", json!({ "Volumes": { "/srv/data": {} } }));
    let script = r#"
        migd exec box sh -c 'echo layer >/file; echo volume >/srv/data/file; rm /etc/old; rm -r /etc/conf.d; mkdir /etc/conf.d'
        migd run -d --name db -v db:/srv/db -- python3 -uc "if True:
            import os, sqlite3, time
            for name in 'abc': open('/srv/db/' + name, 'w').close()
            db = sqlite3.connect('/srv/db/0.db', isolation_level=None); db.execute('create table t(n)')
            while True: db.execute('insert into t values (1)'); print(db.execute('select count(*) from t').fetchone()[0]); time.sleep(0.1)"
        until_ 'migd logs db | grep -q 2'
        identity=$(migd exec db stat -c %d:%i /srv/db/0.db)
        for job in box db; do migd checkpoint $job -o $job.file --volumes; migd rm $job; done
        migd volume ls -q | xargs -r migd volume rm --force
        migd restore box.file --node B; migd restore db.file
        equal $(migd exec db stat -c %d:%i /srv/db/0.db) $identity
        rows=$(migd logs db | tail -n 1); until_ "migd logs db | grep -qx $((rows + 3))"
        check() { equal "$(migd exec box sh -c 'cat /file /srv/data/file; ls /etc/conf.d; [ ! -e /etc/old ]' | xargs)" 'layer volume'; }
        check; migd move box A; check; migd stop -t 0 box
        equal $(migd cp box:/srv - | tar -xO srv/data/file) volume
        migd start box; check
    "#;
    run(&fixture, "A", &format!("migd run -d --name box --image {image} -- sleep 999\n{script}"));
}

#[test]
#[ignore = "slow: cuts a node's power, and replaces another"]
fn a_power_cut_leaves_nothing_behind_and_a_lost_volume_is_replaced() {
    let mut fixture = Fixture::new();
    let begin = r#"
        mkdir tree; head -c 30M /dev/urandom >tree/large; echo old >tree/file; tar -cf $SHARED/old.tar -C tree .
        migd volume import data $SHARED/old.tar; migd volume import used $SHARED/old.tar
        migd run --rm -v /srv/directory -- sh -c 'echo old >/srv/directory/file'
        migd run -d --name job -v used:/srv/used sleep 999
        # The job runs when the power fails, which the node records for its volume.
        { kept; echo $(basename -s .json $(grep -l '"used"' $VOLUMES/*.json)).crashed; } | sort >before
        # These streams stall until the script that follows the power cut.
        stall() { until_ "[ -e $SHARED/cut ]"; }
        for volume in data /srv/directory new; do
            { { head -c 20M $SHARED/old.tar; touch sent-${volume##*/}; stall; } | migd volume import $volume --replace; } &>/dev/null &
        done
        { migd volume export used | { head -c 1; touch received; stall; }; } &>/dev/null &
        until_ 'ls sent-data sent-directory sent-new received &>/dev/null'
        sync -f /srv $VOLUMES
    "#;
    run(&fixture, "B", begin);
    fixture.reboot("B");
    let check = r#"
        touch $SHARED/cut
        until_ 'kept | diff - before >&2 && ! ls -d .migd-import-*'
        equal "$(migd volume ls -q | xargs) $(show data file) $(show /srv/directory file)" '/srv/directory data used old old'
    "#;
    run(&fixture, "B", check);
    fixture.lab.kill_daemon("B").expect("it runs");
    let replace = r#"
        until_ "migd nodes | grep '^B .* down'"
        fails 'node B' migd volume export data >/dev/null
        fails --replace migd volume import data $SHARED/old.tar
        echo new >file; tar -c ./file | migd volume import data --replace
        equal $(show data file) new
    "#;
    run(&fixture, "A", replace);
    fixture.lab.restart_daemon("B").expect("it starts");
    run(&fixture, "A", r#"until_ '[ "$(show $(migd volume ls -q | grep ^data-) file)" = old ]'"#);
}

#[test]
#[ignore = "slow: streams 9 GiB of zeros"]
fn files_over_8_gib_pass_and_their_holes_take_no_space() {
    let script = r#"
        truncate -s 9G large; echo end >>large
        tar -c -H posix large | migd volume import data --size 64m
        mkdir tree; migd volume export data | tar -xC tree
        equal "$(stat -c %s tree/large) $(tail -c 4 tree/large)" "$(stat -c %s large) end"
    "#;
    run(&Fixture::with_nodes(1), "A", script);
}

#[test]
#[ignore = "slow: runs pgbench, and starts two labs"]
fn postgresql_is_exported_under_load_and_passes_its_checks_in_another_cluster() {
    let common = r#"
        bin=$(ls -d /usr/lib/postgresql/*/bin | tail -n 1)
        db() { migd exec db "$bin/$1" -h /srv/wal "${@:2}"; }
        start() {
            migd run -d --name db -u postgres -w / -v data:/srv/data -v wal:/srv/wal -- sh -ec "
                [ -e /srv/data/PG_VERSION ] || $bin/initdb -k -D /srv/data -X /srv/wal/log
                exec $bin/postgres -D /srv/data -k /srv/wal -c max_wal_size=48MB"
            until_ 'db pg_isready -q'
        }
        sql() { db psql -Atc "$1"; }
    "#;
    let load = r#"
        start; db pgbench -qi -s 5
        db pgbench -c 4 -T 600 &>/dev/null &
        until_ '[ $(sql "select count(*) from pgbench_history") -gt 500 ]'
        sql 'select count(*) from pgbench_history'
    "#;
    let source = Fixture::new();
    let committed = run(&source, "A", &format!("{common}{load}"));
    let committed = committed.lines().last().expect("a count");
    print!("{}", run(&source, "B", "for _ in 1 2 3; do migd volume export data wal -o $SHARED/db.tar; done"));
    run(
        &source,
        "A",
        &format!("{common}[ $(sql 'select count(*) from pgbench_history') -gt {committed} ]; migd rm -f db"),
    );
    let target = Fixture::with_nodes(1);
    std::fs::copy(source.path("db.tar"), target.path("db.tar")).expect("the archive can be copied");
    let check = r#"
        mkdir tree; tar -xf $SHARED/db.tar -C tree 2>&1 | diff - /dev/null
        migd volume import data $SHARED/db.tar
        tar -c -C tree/wal . | migd volume import wal
        start
        db pg_amcheck --install-missing --heapallindexed --parent-check postgres
        equal $(sql 'select count(distinct sum) from (select sum(abalance) from pgbench_accounts
            union all select sum(tbalance) from pgbench_tellers union all select sum(bbalance) from pgbench_branches
            union all select sum(delta) from pgbench_history) sums') 1
        rows=$(sql 'select count(*) from pgbench_history'); echo "$rows transactions, of which $committed before the export"
        [ $rows -ge $committed ]
        migd stop db
        migd run --rm -u postgres -w / -v data:/srv/data -- $bin/pg_checksums --check -D /srv/data
    "#;
    print!("{}", run(&target, "A", &format!("{common}committed={committed}{check}")));
}

#[test]
fn long_exports_and_imports_show_progress() {
    let fixture = Fixture::new();
    let (pipe, mut archive) = (fixture.path("pipe"), Vec::new());
    fixture.sh("A", &format!("mkfifo {pipe}"));
    let _ = fixture
        .migd_output("A", &["run", "--rm", "-v", "data:/srv/data", "sh", "-c", "head -c 9M /dev/urandom >/srv/data/x"]);
    // The other end of the pipe stalls for longer than an operation stays silent.
    let stall = || std::thread::sleep(Duration::from_millis(1200));

    let mut export = Terminal::start(&fixture, "A", &["volume", "export", "data", "-o", &pipe]);
    let mut reader = File::open(&pipe).unwrap();
    (&mut reader).take(1).read_to_end(&mut archive).unwrap();
    stall();
    reader.read_to_end(&mut archive).unwrap();
    export.expect("exporting data: ");
    export.expect(" of ");
    assert!(export.finish().success());

    let mut import = Terminal::start(&fixture, "A", &["volume", "import", "copy", &pipe]);
    let (mut writer, (first, rest)) = (File::create(&pipe).unwrap(), archive.split_at(4 << 20));
    writer.write_all(first).unwrap();
    stall();
    writer.write_all(rest).unwrap();
    drop(writer);
    import.expect("importing copy: ");
    assert!(import.finish().success());
}
