// Keeps starting and joining threads that contend for a lock.
#include "busy.h"

enum { THREADS = 8 };

static pthread_mutex_t lock = PTHREAD_ERRORCHECK_MUTEX_INITIALIZER_NP;
static long total;
static __thread long own;

static void *add(void *times) {
    for (pid_t id = gettid(); own < (long)times; own++) {
        CHECK(!pthread_mutex_lock(&lock));
        long before = total;
        if (own % 16 == 0) CHECK(!usleep(50));
        total = before + 1;
        CHECK(!pthread_mutex_unlock(&lock) && gettid() == id);
    }
    return (void *)own;
}

static void set_up(void) {}

static void step(void) {
    pthread_t threads[THREADS];
    long count = 1 + below(THREADS), times = below(200), expected = total + count * times;
    void *result;
    for (int index = 0; index < count; index++) CHECK(!pthread_create(&threads[index], NULL, add, (void *)times));
    for (int index = 0; index < count; index++) CHECK(!pthread_join(threads[index], &result) && (long)result == times);
    CHECK(total == expected);
}
