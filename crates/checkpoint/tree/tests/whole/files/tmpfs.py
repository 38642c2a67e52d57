# Uses /tmp in every way. state() is all that a program can see of it, apart from device numbers and ctime.
import ctypes, errno, fcntl, hashlib, mmap, shutil, sqlite3, stat, struct, subprocess
libc = ctypes.CDLL(None)
os.chdir('/tmp')
def write(path, data):
    with open(path, 'wb') as file:
        file.write(data)
os.makedirs('dir/deep')
write('dir/file', b'content')
os.link('dir/file', 'hard')
os.symlink('dir/file', 'link')
os.link('link', 'link2', follow_symlinks=False)
os.mkfifo('fifo')
os.link('fifo', 'fifo2')
os.mknod('whiteout', stat.S_IFCHR, 0)
os.lchown('link', 5, 6)
os.chown('dir/file', 7, 8)
os.chmod('dir/file', 0o4750)
os.chmod('/tmp', 0o1733)
try:
    os.setxattr('dir/file', 'user.a', b'b')
except OSError as error:  # Before Linux 6.6, tmpfs has no user attributes.
    assert error.errno == errno.EOPNOTSUPP
os.setxattr('link', 'trusted.c', b'd', follow_symlinks=False)
acl = struct.pack('I' + 'HHi' * 5, 2, 1, 7, -1, 2, 5, 99, 4, 5, -1, 16, 5, -1, 32, 0, -1)
os.setxattr('dir', 'system.posix_acl_default', acl)
write('large', os.urandom(1 << 20) * 6)
write('/var/tmp/other', b'other')
with open('holes', 'wb') as file:
    file.seek(1 << 30)
    file.write(b'end')

held = open('dir/file', 'r+b', buffering=0)
held.read(3)
fcntl.flock(held, fcntl.LOCK_EX)
def create(path, size):
    file = open(path, 'w+b', buffering=0)
    file.write(os.urandom(size))
    return file
deleted, big, renamed = create('deleted', 100), create('big', 5 << 20), create('old name', 10)
os.link('old name', 'dir/new name')
shared, gone = (mmap.mmap(file.fileno(), 0) for file in (create('shared', 8192), create('gone', 8192)))
private = mmap.mmap(os.open('shared', os.O_RDONLY), 0, access=mmap.ACCESS_COPY)
private[:7] = b'private'
for name in 'deleted', 'big', 'old name', 'gone':
    os.unlink(name)
fifo = os.open('fifo', os.O_RDWR)
shutil.copy('/bin/cat', 'cat')
shutil.copy('/bin/cat', 'deleted cat')
cats = [subprocess.Popen([name], stdin=-1, stdout=-1, bufsize=0) for name in ('/tmp/cat', '/tmp/deleted cat')]
os.unlink('deleted cat')
server = socket.socket(socket.AF_UNIX)
server.bind('/tmp/dir/server')
server.listen()
socket.socket(socket.AF_UNIX).bind('stale')
database = sqlite3.connect('/tmp/db', isolation_level=None)
database.execute('create table t (n)')
listed = os.open('dir', os.O_RDONLY)
read_directory = lambda fd, size: libc.syscall(217, fd, ctypes.create_string_buffer(size), size)
read_directory(listed, 4096)
os.chdir('dir/deep')
watch = libc.inotify_init1(os.O_NONBLOCK)
IN_CHANGES = 0xfce
libc.inotify_add_watch(watch, b'/tmp/dir', IN_CHANGES)

def describe(path):
    found = os.lstat(path)
    names = os.listxattr(path, follow_symlinks=False)
    facts = [path, found.st_mode, found.st_uid, found.st_gid, found.st_nlink, found.st_mtime_ns]
    facts += sorted((name, os.getxattr(path, name, follow_symlinks=False)) for name in names)
    if stat.S_ISREG(found.st_mode):
        file = os.open(path, os.O_RDONLY | os.O_NOATIME)
        facts += [found.st_ino, found.st_size, found.st_blocks, hashlib.md5(os.read(file, 8 << 20)).hexdigest()]
        os.close(file)
    elif stat.S_ISLNK(found.st_mode):
        facts.append(os.readlink(path))
    yield facts
    if stat.S_ISDIR(found.st_mode):
        for name in sorted(os.listdir(path)):
            yield from describe(path + '/' + name)

def state():
    content = lambda file: (file.tell(), hashlib.md5(os.pread(file.fileno(), 8 << 20, 0)).hexdigest())
    mapped = sorted({line.split(None, 5)[5] for line in open('/proc/self/maps') if '/tmp/shared' in line})
    facts = [*describe('/tmp'), *describe('/var/tmp'), os.getcwd(), mapped, os.stat('/tmp/hard').st_atime_ns]
    facts += [*map(content, (deleted, big, renamed)), [hashlib.md5(each).hexdigest() for each in (shared, gone, private)]]
    return ' | '.join(map(repr, facts))

def use():
    """Returns the names of the things that don't work."""
    def locked():
        with open('/tmp/hard') as other:
            return libc.flock(other.fileno(), fcntl.LOCK_SH | fcntl.LOCK_NB) != 0
    def served():
        with socket.socket(socket.AF_UNIX) as client:
            return client.connect_ex('/tmp/dir/server') == 0 and server.accept()[0].close() is None
    def watched():
        os.mkdir('../new')
        os.rmdir('../new')
        return len(os.read(watch, 4096)) == 64
    shared[4096:4100] = word = os.urandom(4)
    works = dict(
        quiet=not select.select([watch], [], [], 0)[0],
        watched=watched(),
        locked=locked(),
        served=served(),
        offset=held.tell() == 3,
        listed=read_directory(listed, 4096) == 0,
        shared=private[4096:4100] == word == open('/tmp/shared', 'rb').read()[4096:4100],
        linked=os.path.samestat(os.fstat(renamed.fileno()), os.stat('../new name')),
        fifo=os.write(fifo, b'x') and os.read(os.open('/tmp/fifo2', os.O_RDONLY), 9) == b'x',
        running=all(cat.stdin.write(b'x') and cat.stdout.read(1) == b'x' for cat in cats),
        executable=subprocess.call(['/tmp/cat', '/dev/null']) == 0,
        database=database.execute('insert into t values (1)'),
    )
    return [name for name, value in works.items() if not value]
