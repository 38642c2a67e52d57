// Usage: ledger PORT VERSION FILE [TAG]
//
// Reads one number of 8 bytes from each connection. It appends the number to FILE, and returns it once it is on the
// disk. For 0 it returns VERSION, followed by all numbers. TAG only identifies the process.

#include <fcntl.h>
#include <libgen.h>
#include <netinet/in.h>
#include <signal.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/socket.h>
#include <sys/time.h>
#include <unistd.h>

static void serve(int client, int file, uint64_t version) {
    struct timeval timeout = {.tv_sec = 2};
    uint64_t number, chunk[512];
    setsockopt(client, SOL_SOCKET, SO_RCVTIMEO, &timeout, sizeof timeout);
    if (recv(client, &number, 8, MSG_WAITALL) != 8) return;
    if (number == 0) {
        send(client, &version, 8, MSG_NOSIGNAL);
        for (ssize_t at = 0, length; (length = pread(file, chunk, sizeof chunk, at)) > 0; at += length)
            send(client, chunk, length, MSG_NOSIGNAL);
    } else if (write(file, &number, 8) == 8 && fdatasync(file) == 0) {
        send(client, &number, 8, MSG_NOSIGNAL);
    }
}

int main(int argc, char **argv) {
    if (argc < 4) return 2;
    // As a container's PID 1, it would ignore these signals.
    signal(SIGTERM, _exit);
    signal(SIGUSR1, _exit);
    struct sockaddr_in address = {.sin_family = AF_INET, .sin_port = htons(atoi(argv[1]))};
    int file = open(argv[3], O_RDWR | O_CREAT | O_APPEND, 0600), directory = open(dirname(argv[3]), O_RDONLY);
    int listener = socket(AF_INET, SOCK_STREAM, 0), on = 1;
    setsockopt(listener, SOL_SOCKET, SO_REUSEADDR, &on, sizeof on);
    if (file < 0 || fsync(directory) || close(directory) ||
        bind(listener, (struct sockaddr *)&address, sizeof address) || listen(listener, 16)) {
        perror("ledger");
        return 1;
    }
    for (;;) {
        int client = accept(listener, NULL, NULL);
        serve(client, file, atoi(argv[2]));
        close(client);
    }
}
