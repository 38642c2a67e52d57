// Usage: ledger PORT VERSION FILE [TAG]
//        ledger append NUMBER FILE
//
// Reads one number of 8 bytes from each connection. It appends the number to FILE, and returns it once it is on the
// disk. For 0 it returns VERSION, followed by all numbers. TAG only identifies the process.
//
// For 1 it drops the table beside FILE and loads another, as a database would, and returns 1. A table takes 70% of a
// small file system.
//
// For 2 it appends to the append-only file `audit`, rewrites the immutable file `vault/key` in its immutable directory, and
// returns 2. Without the capability for these flags, they get only no-dump.

#include <fcntl.h>
#include <libgen.h>
#include <linux/fs.h>
#include <netinet/in.h>
#include <signal.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/statvfs.h>
#include <sys/time.h>
#include <unistd.h>

#define SMALL_BYTES (64 << 20)
#define TABLE_BYTES (1 << 20)

static int reload(const char *directory) {
    static uint64_t chunk[8192], state = 88172645463325252;
    char old[4096], new[4096];
    struct statvfs space;
    snprintf(old, sizeof old, "%s/table-0", directory);
    snprintf(new, sizeof new, "%s/table-1", directory);
    const char *path = unlink(old) == 0 ? new : (unlink(new), old);
    int table = open(path, O_WRONLY | O_CREAT | O_TRUNC, 0600), is_done = table >= 0 && fstatvfs(table, &space) == 0;
    uint64_t total = is_done ? space.f_blocks * space.f_frsize : 0;
    for (int64_t left = total < SMALL_BYTES ? total * 7 / 10 : TABLE_BYTES; is_done && left > 0; left -= sizeof chunk) {
        for (size_t at = 0; at < sizeof chunk / 8; at++)
            chunk[at] = state = state * 6364136223846793005 + 1442695040888963407;
        is_done = write(table, chunk, sizeof chunk) == sizeof chunk;
    }
    close(table);
    return is_done;
}

static void protect(int file, int protection) {
    int flags = 0;
    ioctl(file, FS_IOC_GETFLAGS, &flags);
    flags = (flags & ~(FS_APPEND_FL | FS_IMMUTABLE_FL)) | FS_NODUMP_FL;
    int all = flags | protection;
    if (ioctl(file, FS_IOC_SETFLAGS, &all)) ioctl(file, FS_IOC_SETFLAGS, &flags);
}

static int set_flags(const char *directory) {
    int top = open(directory, O_RDONLY), audit = openat(top, "audit", O_WRONLY | O_CREAT | O_APPEND, 0600);
    protect(audit, FS_APPEND_FL);
    mkdirat(top, "vault", 0700);
    int vault = openat(top, "vault", O_RDONLY), old = openat(vault, "key", O_RDONLY);
    protect(vault, 0);
    protect(old, 0);
    unlinkat(vault, "key", 0);
    int key = openat(vault, "key", O_WRONLY | O_CREAT, 0600), is_done = write(key, "k", 1) == 1 && write(audit, "a", 1) == 1;
    protect(key, FS_IMMUTABLE_FL);
    protect(vault, FS_IMMUTABLE_FL);
    for (int *file = (int[]){top, audit, vault, old, key}, count = 5; count--; file++) close(*file);
    return is_done;
}

static int execute(uint64_t number, int file, const char *directory) {
    if (number == 1) return reload(directory);
    if (number == 2) return set_flags(directory);
    return write(file, &number, 8) == 8 && fdatasync(file) == 0;
}

static void serve(int client, int file, const char *directory, uint64_t version) {
    struct timeval timeout = {.tv_sec = 2};
    uint64_t number, chunk[512];
    setsockopt(client, SOL_SOCKET, SO_RCVTIMEO, &timeout, sizeof timeout);
    if (recv(client, &number, 8, MSG_WAITALL) != 8) return;
    if (number == 0) {
        send(client, &version, 8, MSG_NOSIGNAL);
        for (ssize_t at = 0, length; (length = pread(file, chunk, sizeof chunk, at)) > 0; at += length)
            send(client, chunk, length, MSG_NOSIGNAL);
    } else if (execute(number, file, directory)) {
        send(client, &number, 8, MSG_NOSIGNAL);
    }
}

int main(int argc, char **argv) {
    if (argc < 4) return 2;
    // As a container's PID 1, it would ignore these signals.
    signal(SIGTERM, _exit);
    signal(SIGUSR1, _exit);
    struct sockaddr_in address = {.sin_family = AF_INET, .sin_port = htons(atoi(argv[1]))};
    int file = open(argv[3], O_RDWR | O_CREAT | O_APPEND, 0600);
    const char *parent = dirname(argv[3]);
    int directory = open(parent, O_RDONLY);
    if (strcmp(argv[1], "append") == 0) {
        uint64_t number = atoi(argv[2]);
        return write(file, &number, 8) != 8 || fdatasync(file) || fsync(directory);
    }
    int listener = socket(AF_INET, SOCK_STREAM, 0), on = 1;
    setsockopt(listener, SOL_SOCKET, SO_REUSEADDR, &on, sizeof on);
    if (file < 0 || fsync(directory) || close(directory) ||
        bind(listener, (struct sockaddr *)&address, sizeof address) || listen(listener, 16)) {
        perror("ledger");
        return 1;
    }
    for (;;) {
        int client = accept(listener, NULL, NULL);
        serve(client, file, parent, atoi(argv[2]));
        close(client);
    }
}
