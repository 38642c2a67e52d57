// Changes its memory at random and checks every access against a model. Commands on standard input:
//   fill: rewrites all pages    touch: rewrites a few    churn: random operations in all threads    check: reads all
// It responds to each with "fine", or prints what is wrong and exits.
#define _GNU_SOURCE
#include <errno.h>
#include <linux/futex.h>
#include <pthread.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <sys/wait.h>
#include <unistd.h>

enum { PAGE = 4096, WORDS = PAGE / 8, THREADS = 3, BLOCKS = 24, PAGES_MAX = 256, STEPS = 250 };
enum kind { PLAIN, WIPED, LOCKED, HEAP };

struct block {
    uint64_t *words;
    int pages;
    enum kind kind;
    uint64_t tags[PAGES_MAX]; // The content of each page; 0 for zeros.
    char is_freed[PAGES_MAX]; // After MADV_FREE, a page may also have zeros.
};

struct worker {
    uint64_t seed;
    struct block blocks[BLOCKS];
};

static struct worker workers[THREADS];
static __thread const char *doing = "start";

static void require(int condition, const char *what) {
    if (condition) return;
    dprintf(1, "process %d, after %s: %s (errno %d)\n", getpid(), doing, what, errno);
    _exit(1);
}

static uint64_t draw(struct worker *worker, uint64_t below) {
    worker->seed = worker->seed * 6364136223846793005u + 1442695040888963407u;
    return (worker->seed >> 24) % below;
}

static uint64_t *page_of(struct block *block, int page) { return block->words + (size_t)page * WORDS; }

static void compare(const volatile uint64_t *words, uint64_t tag, int is_freed) {
    for (int word = 0; word < WORDS; word += 73) {
        uint64_t value = words[word];
        require(value == tag * (word + 1) || (is_freed && !value), value ? "wrong content" : "zeros");
    }
}

static void check(struct block *block, int page) { compare(page_of(block, page), block->tags[page], block->is_freed[page]); }

static void generate(struct worker *worker, struct block *block, int page, uint64_t *words) {
    uint64_t tag = block->tags[page] = draw(worker, 1ul << 39) + 1;
    block->is_freed[page] = 0;
    for (int word = 0; word < WORDS; word++) words[word] = tag * (word + 1);
}

static void clear(struct block *block, int from, int to) {
    for (int page = from; page < to; page++) block->tags[page] = block->is_freed[page] = 0;
}

static void *map(void *at, int pages) {
    void *mapped = mmap(at, (size_t)pages * PAGE, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS | (at ? MAP_FIXED : 0), -1, 0);
    require(mapped != MAP_FAILED, "mmap");
    return mapped;
}

static void create(struct worker *worker, struct block *block) {
    block->pages = PAGES_MAX / 2 + draw(worker, PAGES_MAX / 2);
    block->words = map(NULL, block->pages);
    clear(block, 0, PAGES_MAX);
}

static void resize(struct worker *worker, struct block *block) {
    int pages = PAGES_MAX / 4 + draw(worker, PAGES_MAX * 3 / 4);
    if (block->kind == HEAP) {
        require(brk(page_of(block, pages)) == 0, "brk");
    } else {
        void *moved = mremap(block->words, (size_t)block->pages * PAGE, (size_t)pages * PAGE, MREMAP_MAYMOVE);
        // The block may consist of several mappings.
        if (moved == MAP_FAILED) return require(errno == EFAULT, "mremap");
        block->words = moved;
    }
    clear(block, block->pages, pages);
    block->pages = pages;
    check(block, pages - 1);
}

static void await(pid_t child) {
    int status;
    require(child > 0 && waitpid(child, &status, 0) == child && status == 0, "a child failed");
}

static void step(struct worker *worker, int depth);

static void fork_without(struct worker *worker, struct block *hidden, int depth) {
    size_t bytes = hidden ? (size_t)hidden->pages * PAGE : 0;
    // This test has no shim, which would intercept the call and read the range first.
    for (int page = 0; hidden && page < hidden->pages; page++) check(hidden, page);
    require(!hidden || madvise(hidden->words, bytes, MADV_DONTFORK) == 0, "MADV_DONTFORK");
    pid_t child = fork();
    if (child == 0) {
        for (struct block *block = worker->blocks; block < worker->blocks + BLOCKS; block++)
            if (block->kind == WIPED) clear(block, 0, block->pages);
        if (hidden) create(worker, hidden);
        worker->seed++;
        for (int count = 0; count < 15; count++) step(worker, depth + 1);
        if (draw(worker, 2)) execl("/bin/true", "true", NULL);
        _exit(0);
    }
    require(!hidden || madvise(hidden->words, bytes, MADV_DOFORK) == 0, "MADV_DOFORK");
    // The child must not see these changes.
    for (int count = 0; count < 5; count++) step(worker, 2);
    await(child);
}

static void step(struct worker *worker, int depth) {
    struct block *block = &worker->blocks[draw(worker, BLOCKS)];
    int page = draw(worker, block->pages), count = 1 + draw(worker, 12), ends[2];
    if (count > block->pages - page) count = block->pages - page;
    uint64_t *words = page_of(block, page), buffer[WORDS];
    size_t bytes = (size_t)count * PAGE, whole = (size_t)block->pages * PAGE;
    int choice = draw(worker, 40);
    if (block->kind != PLAIN && choice < 14) choice = block->kind == HEAP ? 0 : 39;
    switch (choice) {
    case 0 ... 5:
        doing = "resize";
        return resize(worker, block);
    case 6 ... 7: {
        doing = "MREMAP_FIXED";
        // Growing makes the call fail as a whole if the block consists of several mappings.
        void *to = map(NULL, block->pages + 1);
        if (mremap(block->words, whole, whole + PAGE, MREMAP_MAYMOVE | MREMAP_FIXED, to) != to) break;
        block->words = to;
        munmap(page_of(block, block->pages), PAGE);
        break;
    }
    case 8:
        doing = "munmap";
        munmap(block->words, whole);
        return create(worker, block);
    case 9:
        doing = "MAP_FIXED";
        map(words, count);
        clear(block, page, page + count);
        break;
    case 10 ... 11:
        doing = "MADV_DONTNEED";
        require(madvise(words, bytes, MADV_DONTNEED) == 0, doing);
        clear(block, page, page + count);
        break;
    case 12:
        doing = "MADV_FREE";
        require(madvise(words, bytes, MADV_FREE) == 0, doing);
        memset(block->is_freed + page, 1, count);
        break;
    case 13:
        doing = "MADV_DONTFORK";
        if (depth < 2) fork_without(worker, block, depth);
        return;
    case 14:
        doing = "fork";
        if (depth < 2) fork_without(worker, NULL, depth);
        return;
    case 15: {
        doing = "vfork";
        pid_t child = vfork();
        if (child == 0) {
            check(block, page);
            execl("/bin/true", "true", NULL);
            _exit(1);
        }
        await(child);
        break;
    }
    case 16 ... 17:
        doing = "mprotect";
        mprotect(words, PAGE, PROT_READ);
        check(block, page ? page - 1 : page);
        check(block, page);
        mprotect(words, PAGE, PROT_READ | PROT_WRITE);
        break;
    case 18 ... 20:
        doing = "read";
        generate(worker, block, page, buffer);
        require(pipe(ends) == 0 && write(ends[1], buffer, PAGE) == PAGE && read(ends[0], words, PAGE) == PAGE, doing);
        close(ends[0]), close(ends[1]);
        break;
    case 21 ... 23:
        doing = "write";
        require(pipe(ends) == 0 && write(ends[1], words, PAGE) == PAGE && read(ends[0], buffer, PAGE) == PAGE, doing);
        close(ends[0]), close(ends[1]);
        compare(buffer, block->tags[page], block->is_freed[page]);
        break;
    case 24 ... 25: {
        doing = "futex";
        struct timespec now = {0, 0};
        syscall(SYS_futex, words, draw(worker, 2) ? FUTEX_WAIT : FUTEX_WAIT_PRIVATE, (uint32_t)block->tags[page], &now);
        require(errno == ETIMEDOUT || block->is_freed[page], doing);
        break;
    }
    case 26 ... 29:
        doing = "a store";
        generate(worker, block, page, words);
        break;
    }
    check(block, page);
}

static void *churn(void *worker) {
    for (int count = 0; count < STEPS; count++) step(worker, 0);
    return NULL;
}

static void obey(const char *command) {
    pthread_t threads[THREADS];
    doing = command;
    if (!strcmp(command, "churn\n")) {
        for (int index = 0; index < THREADS; index++) pthread_create(&threads[index], NULL, churn, &workers[index]);
        for (int index = 0; index < THREADS; index++) pthread_join(threads[index], NULL);
        return;
    }
    for (struct worker *worker = workers; worker < workers + THREADS; worker++)
        for (struct block *block = worker->blocks; block < worker->blocks + BLOCKS; block++)
            for (int page = 0; page < block->pages; page++) {
                if (!strcmp(command, "check\n")) check(block, page);
                else if (draw(worker, 10) < (strcmp(command, "fill\n") ? 1 : 8)) generate(worker, block, page, page_of(block, page));
            }
}

int main(int count, char **arguments) {
    char command[32];
    require(count == 2, "usage: post_copy SEED");
    // Nothing else may move the break from here on.
    void *volatile first = malloc(1);
    free(first);
    for (int index = 0; index < THREADS; index++) {
        workers[index].seed = strtoull(arguments[1], NULL, 10) * THREADS + index;
        for (int block = 0; block < BLOCKS; block++) create(&workers[index], &workers[index].blocks[block]);
    }
    struct block *special = workers[0].blocks;
    special[0].kind = WIPED, special[1].kind = LOCKED, special[2].kind = HEAP;
    require(madvise(special[0].words, (size_t)special[0].pages * PAGE, MADV_WIPEONFORK) == 0, "MADV_WIPEONFORK");
    require(mlock(special[1].words, (size_t)special[1].pages * PAGE) == 0, "mlock");
    special[2].words = (uint64_t *)(((uintptr_t)sbrk(0) + PAGE) & -(uintptr_t)PAGE);
    require(brk(page_of(&special[2], special[2].pages)) == 0, "brk");
    while (fgets(command, sizeof command, stdin)) {
        obey(command);
        dprintf(1, "fine\n");
    }
}
