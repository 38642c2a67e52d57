// Creates, resizes, moves, protects and discards private, shared and file mappings.
#include "busy.h"

enum { SHARED, OF_FILE, AREAS = 12, PAGES = 1500, BOTH = PROT_READ | PROT_WRITE };

static struct area {
    char *start;
    long pages;
    char expected[PAGES];
} areas[AREAS];

static void create(struct area *area, long pages, int flags, int file) {
    *area = (struct area){mmap(NULL, pages * PAGE, BOTH, flags, file, 0), pages};
    CHECK(area->start != MAP_FAILED);
    area->start[0] = 0;
}

static void set_up(void) {
    int file = open("file", O_RDWR | O_CREAT, 0600);
    CHECK(!ftruncate(file, PAGES * PAGE));
    create(&areas[SHARED], PAGES, MAP_SHARED | MAP_ANONYMOUS, -1);
    memset(areas[SHARED].start, 0, PAGES * PAGE);
    create(&areas[OF_FILE], 1, MAP_PRIVATE, file);
    for (int index = OF_FILE + 1; index < AREAS; index++) create(&areas[index], 1, MAP_PRIVATE | MAP_ANONYMOUS, -1);
}

static void step(void) {
    long index = below(AREAS), pages = 1 + below(PAGES), action = below(20);
    struct area *area = &areas[index];
    long page = below(area->pages);
    if (action == 0 && index > OF_FILE) {
        CHECK(!munmap(area->start, area->pages * PAGE));
        create(area, pages, MAP_PRIVATE | MAP_ANONYMOUS, -1);
    } else if (action == 1 && index != SHARED) {
        CHECK(!madvise(area->start + page * PAGE, PAGE, MADV_DONTNEED));
        area->expected[page] = 0;
    } else if (action >= 2 && action < 8) {
        CHECK(!mprotect(area->start + page * PAGE, PAGE, PROT_READ));
        // Let the pause often find the mapping split.
        usleep(300);
        CHECK(!mprotect(area->start + page * PAGE, PAGE, BOTH));
    } else {
        area->start = mremap(area->start, area->pages * PAGE, pages * PAGE, MREMAP_MAYMOVE);
        CHECK(area->start != MAP_FAILED);
        area->pages = pages;
        if (index != SHARED) memset(area->expected + pages, 0, PAGES - pages);
    }
    for (page = 0; page < area->pages; page++) {
        CHECK(area->start[page * PAGE] == area->expected[page]);
        if (!below(50)) area->start[page * PAGE] = area->expected[page] = random();
    }
}
