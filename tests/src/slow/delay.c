/*
 * A preloaded library that makes small test databases as slow as large ones. It sleeps before or after the system calls in which each kind
 * of work spends its time. The work therefore makes steady progress, and uses no additional CPU.
 *
 * The directory in SLOW_MODE_SWITCHES has one file for each kind that is switched on. The file holds the delay of one step, in
 * microseconds. mod.rs builds the library and writes those files.
 */
#include <ctype.h>
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <stdbool.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/random.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <time.h>
#include <unistd.h>

enum {
    DECIMAL = 10,
    SHORT_TEXT = 32,
    WAL_NAME_LENGTH = 24,
    BYTES_PER_STEP = 32 * 1024,
    MICROS_PER_SECOND = 1000 * 1000,
    NANOS_PER_MICRO = 1000,
};

/* Recorded at start-up, because PostgreSQL overwrites its arguments and its environment with the process title. */
static struct {
    char switches[PATH_MAX];
    bool is_single_user;
    pid_t first_pid;
} process;

__attribute__((constructor)) static void record_process(int argc, char **argv)
{
    const char *switches = getenv("SLOW_MODE_SWITCHES");

    (void)snprintf(process.switches, sizeof process.switches, "%s", switches ? switches : "");
    process.is_single_user = argc > 1 && strcmp(argv[1], "--single") == 0;
    process.first_pid = getpid();
}

/* Returns the delay of one step of this kind in microseconds, or 0 if the kind is switched off. */
static int64_t step_of(const char *kind)
{
    char path[PATH_MAX + SHORT_TEXT];
    char text[SHORT_TEXT] = {0};

    (void)snprintf(path, sizeof path, "%s/%s", process.switches, kind);
    const int file = open(path, O_RDONLY | O_CLOEXEC);
    if (file < 0) {
        return 0;
    }
    const ssize_t length = read(file, text, sizeof text - 1);
    close(file);
    return length > 0 ? strtoll(text, NULL, DECIMAL) : 0;
}

/* Like disk I/O, the sleep is not shortened by a signal. */
static void sleep_for(int64_t micros)
{
    struct timespec left = {.tv_sec = micros / MICROS_PER_SECOND, .tv_nsec = micros % MICROS_PER_SECOND * NANOS_PER_MICRO};

    while (micros > 0 && nanosleep(&left, &left) != 0 && errno == EINTR) {
    }
}

static bool is_program(const char *name)
{
    return strcmp(program_invocation_short_name, name) == 0;
}

/* A title is "postgres: CLUSTER: ROLE ACTIVITY", so `role` starts with ": ". */
static bool has_title(const char *role)
{
    return strstr(program_invocation_name, role) != NULL;
}

enum file_kind { OTHER_FILE, RELATION_FILE, WAL_FILE, RAFT_FILE };

static enum file_kind kind_of(int file)
{
    char descriptor[SHORT_TEXT];
    char target[PATH_MAX] = {0};

    (void)snprintf(descriptor, sizeof descriptor, "/proc/self/fd/%d", file);
    if (readlink(descriptor, target, sizeof target - 1) < 0 || target[0] != '/') {
        return OTHER_FILE;
    }
    if (strstr(target, "/raft/") != NULL) {
        return RAFT_FILE;
    }
    const char *name = strrchr(target, '/') + 1;
    if (strspn(name, "0123456789ABCDEF") == WAL_NAME_LENGTH) {
        return WAL_FILE;
    }
    return isdigit((unsigned char)name[0]) ? RELATION_FILE : OTHER_FILE;
}

/* A step of a checkpoint or restartpoint is one write of a buffer. */
static void delay_write(int file)
{
    const int saved = errno;

    if (has_title(": checkpointer") && kind_of(file) == RELATION_FILE) {
        sleep_for(step_of("checkpoints"));
    }
    errno = saved;
}

ssize_t pwrite(int file, const void *data, size_t size, off_t offset)
{
    delay_write(file);
    return syscall(SYS_pwrite64, file, data, size, offset);
}

/* PostgreSQL 17 and later can write buffers with this call. */
ssize_t pwritev(int file, const struct iovec *parts, int count, off_t offset)
{
    delay_write(file);
    return syscall(SYS_pwritev, file, parts, count, offset, 0L);
}

/* A step of recovery is one page of WAL. A standby reads its last page again whenever that grows, which is not a step. */
ssize_t pread(int file, void *data, size_t size, off_t offset)
{
    static off_t last_offset = -1;
    const int saved = errno;

    if ((process.is_single_user || has_title(": startup")) && offset != last_offset && kind_of(file) == WAL_FILE) {
        const bool has_signal_file = access("standby.signal", F_OK) == 0 || access("recovery.signal", F_OK) == 0;

        last_offset = offset;
        sleep_for(step_of(has_signal_file ? "replay" : "crash-recovery"));
    }
    errno = saved;
    return syscall(SYS_pread64, file, data, size, offset);
}

/* A step of archiving is one file. */
int system(const char *command)
{
    int (*next)(const char *) = NULL;

    if (has_title(": archiver")) {
        sleep_for(step_of("archiving"));
    }
    *(void **)&next = dlsym(RTLD_NEXT, "system");
    return next(command);
}

/* A step of pg_basebackup and pg_rewind is BYTES_PER_STEP from the source. The child that streams WAL for pg_basebackup keeps up. */
ssize_t recv(int connection, void *data, size_t size, int flags)
{
    const ssize_t received = syscall(SYS_recvfrom, connection, data, size, flags, NULL, NULL);

    if (received > 0 && is_program("pg_basebackup") && getpid() == process.first_pid) {
        sleep_for(step_of("base-backups") * received / BYTES_PER_STEP);
    }
    if (received > 0 && is_program("pg_rewind")) {
        sleep_for(step_of("rewinds") * received / BYTES_PER_STEP);
    }
    return received;
}

/* A step of pgBackRest's backups and restores is one file. */
int fsync(int file)
{
    if (is_program("pgbackrest")) {
        sleep_for(step_of("base-backups"));
    }
    return (int)syscall(SYS_fsync, file);
}

/* Each flush of the embedded store takes a random part of a step. */
int fdatasync(int file)
{
    uint16_t part = 0;

    if (kind_of(file) == RAFT_FILE && getrandom(&part, sizeof part, 0) > 0) {
        sleep_for(step_of("store") * part / UINT16_MAX);
    }
    return (int)syscall(SYS_fdatasync, file);
}

/* A program that is compiled with _FILE_OFFSET_BITS=64 uses these names. */
extern __typeof__(pread64) pread64 __attribute__((alias("pread")));
extern __typeof__(pwrite64) pwrite64 __attribute__((alias("pwrite")));
extern __typeof__(pwritev64) pwritev64 __attribute__((alias("pwritev")));
