// Diffuses heat around a ring, of which each MPI rank has one part. Usage: heat STEPS
//
// Each step exchanges the edge cells with both neighbours, and every hundredth reduces a checksum over all ranks. The
// arithmetic is on integers, so the result depends on every message and on nothing else. The computation ends early
// once the working directory has a file called `stop`.

#include <inttypes.h>
#include <mpi.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

enum { CELLS = 1 << 16, EDGE = 1 << 10, SWEEPS = 32, REPORT_STEPS = 100 };

static uint64_t cells[EDGE + CELLS + EDGE], next[EDGE + CELLS + EDGE];

int main(int argc, char **argv) {
    MPI_Init(&argc, &argv);
    int rank, size;
    MPI_Comm_rank(MPI_COMM_WORLD, &rank);
    MPI_Comm_size(MPI_COMM_WORLD, &size);
    const int left = (rank + size - 1) % size, right = (rank + 1) % size;
    const long steps = argc > 1 ? atol(argv[1]) : REPORT_STEPS;
    for (int i = 0; i < CELLS; i++) {
        cells[EDGE + i] = ((uint64_t)rank * CELLS + i) * 0x9e3779b97f4a7c15u;
    }
    uint64_t total = 0;
    int stops = 0;
    for (long step = 1; step <= steps && !stops; step++) {
        MPI_Sendrecv(cells + EDGE, EDGE, MPI_UINT64_T, left, 0, cells + EDGE + CELLS, EDGE, MPI_UINT64_T, right, 0,
                     MPI_COMM_WORLD, MPI_STATUS_IGNORE);
        MPI_Sendrecv(cells + CELLS, EDGE, MPI_UINT64_T, right, 1, cells, EDGE, MPI_UINT64_T, left, 1, MPI_COMM_WORLD,
                     MPI_STATUS_IGNORE);
        for (int sweep = 0; sweep < SWEEPS; sweep++) {
            for (int i = EDGE; i < EDGE + CELLS; i++) {
                next[i] = cells[i - EDGE] + 3 * cells[i] + cells[i + EDGE] + (cells[i - 1] >> 7) + total;
            }
            memcpy(cells + EDGE, next + EDGE, CELLS * sizeof *cells);
        }
        if (step % REPORT_STEPS == 0 || step == steps) {
            uint64_t own = 0;
            for (int i = EDGE; i < EDGE + CELLS; i++) {
                own = own * 31 + cells[i];
            }
            MPI_Allreduce(&own, &total, 1, MPI_UINT64_T, MPI_SUM, MPI_COMM_WORLD);
            if (rank == 0) {
                printf("step %ld: %016" PRIx64 "\n", step, total);
                fflush(stdout);
                stops = access("stop", F_OK) == 0;
            }
            MPI_Bcast(&stops, 1, MPI_INT, 0, MPI_COMM_WORLD);
        }
    }
#ifdef MPICH
    // With MPICH 4.0 over TCP, MPI_Finalize hangs if one rank enters it while another is still in an earlier call.
    sleep(2);
#endif
    MPI_Finalize();
    return 0;
}
