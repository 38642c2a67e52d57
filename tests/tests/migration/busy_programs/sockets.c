// Keeps making TCP, UDP and Unix connections, and sends more over the streams than their buffers hold.
#include "busy.h"

enum { BYTES = 1 << 20 };

static char sent[BYTES], received[BYTES];
static long length;

static void *send_all(void *client) {
    CHECK(write(*(int *)client, sent, length) == length);
    return NULL;
}

static void set_up(void) {
    for (int at = 0; at < BYTES; at++) sent[at] = random();
}

static void step(void) {
    int family = below(2) ? AF_INET : AF_UNIX, type = below(3) ? SOCK_STREAM : SOCK_DGRAM;
    int server = socket(family, type, 0), client = socket(family, type, 0);
    struct sockaddr_in address = {family, 0, {htonl(INADDR_LOOPBACK)}};
    socklen_t size = sizeof address;
    // The kernel chooses the port, or an abstract name.
    CHECK(!bind(server, &address, family == AF_INET ? size : sizeof(sa_family_t)));
    CHECK(!getsockname(server, &address, &size) && (type == SOCK_DGRAM || !listen(server, 1)));
    CHECK(!connect(client, &address, size));
    int accepted = type == SOCK_STREAM ? accept(server, NULL, NULL) : dup(server);
    length = 1 + below(type == SOCK_STREAM ? BYTES : 1000);
    pthread_t sender;
    CHECK(!pthread_create(&sender, NULL, send_all, &client) && !usleep(below(3000)));
    CHECK(recv(accepted, received, length, MSG_WAITALL) == length && !memcmp(sent, received, length));
    CHECK(!pthread_join(sender, NULL) && !close(client));
    if (type == SOCK_STREAM) CHECK(read(accepted, received, 1) == 0);
    CHECK(!close(accepted) && !close(server));
}
