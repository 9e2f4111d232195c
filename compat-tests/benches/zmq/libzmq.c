/* The benchmark roles implemented with libzmq. Message bodies are constant and sent without
 * copying, and the clock is read only once per few hundred messages.
 *
 *   libzmq ROLE ENDPOINT BYTES SECONDS
 *
 * Roles that bind print their endpoint first. Roles that measure print one number and exit; the
 * others run until they are killed.
 */

#include <pthread.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>
#include <unistd.h>

#include <zmq.h>

#define SUBSCRIBERS 8
#define WARM_UP_SECONDS 0.3

static void *context;
static char *body;
static size_t body_bytes;
static double window;

static void check(int ok, const char *operation)
{
    if (!ok) {
        fprintf(stderr, "%s: %s\n", operation, zmq_strerror(zmq_errno()));
        exit(1);
    }
}

static double now(void)
{
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return time.tv_sec + time.tv_nsec / 1e9;
}

/* Number of messages between clock readings. */
static int stride(void) { return body_bytes > 16384 ? 16 : 256; }

static void *open_socket(int type, int curve)
{
    void *socket = zmq_socket(context, type);
    check(socket != NULL, "socket");
    if (!curve)
        return socket;
    /* The example key pairs from zmq_curve(7). */
    const char *server_public = "rq:rM>}U?@Lns47E1%kR.o@n%FcmmsL/@{H8]yf7";
    const char *server_secret = "JTKVSB%%)wK0E.X)V>+}o?pNmC{O&4W4b!Ni{Lh6";
    const char *client_public = "Yne@$w-vo<fVvi]a<NY6T1ed:M$fCG*[IaLV{hID";
    const char *client_secret = "D:)Q[IlAW!ahhC2ac:9*A}h:p?([4%wOTJ%JR%cs";
    int is_server = type == ZMQ_PULL;
    if (is_server) {
        check(zmq_setsockopt(socket, ZMQ_CURVE_SERVER, &is_server, sizeof is_server) == 0,
              "server");
        check(zmq_setsockopt(socket, ZMQ_CURVE_SECRETKEY, server_secret, 41) == 0, "secret");
    } else {
        check(zmq_setsockopt(socket, ZMQ_CURVE_SERVERKEY, server_public, 41) == 0, "server key");
        check(zmq_setsockopt(socket, ZMQ_CURVE_PUBLICKEY, client_public, 41) == 0, "public");
        check(zmq_setsockopt(socket, ZMQ_CURVE_SECRETKEY, client_secret, 41) == 0, "secret");
    }
    return socket;
}

static void bind_and_print(void *socket, const char *endpoint)
{
    char name[256];
    size_t size = sizeof name;
    check(zmq_bind(socket, endpoint) == 0, "bind");
    check(zmq_getsockopt(socket, ZMQ_LAST_ENDPOINT, name, &size) == 0, "endpoint");
    printf("%s\n", name);
    fflush(stdout);
}

static void send_one(void *socket)
{
    zmq_msg_t message;
    zmq_msg_init_data(&message, body, body_bytes, NULL, NULL);
    check(zmq_msg_send(&message, socket, 0) >= 0, "send");
}

static void receive_one(void *socket)
{
    zmq_msg_t message;
    zmq_msg_init(&message);
    check(zmq_msg_recv(&message, socket, 0) >= 0, "receive");
    check(zmq_msg_size(&message) == body_bytes, "size");
    zmq_msg_close(&message);
}

static void *send_forever(void *socket)
{
    for (;;)
        send_one(socket);
    return NULL;
}

/* Returns the messages per second after the warm-up. */
static double measure_rate(void *socket)
{
    int step = stride();
    double start = 0, end = 0, warm;
    long count = 0;
    receive_one(socket);
    warm = now() + WARM_UP_SECONDS;
    for (;;) {
        for (int i = 0; i < step; i++)
            receive_one(socket);
        double time = now();
        if (start == 0) {
            if (time >= warm)
                start = time;
            continue;
        }
        count += step;
        end = time;
        if (end - start >= window)
            return count / (end - start);
    }
}

static double rates[SUBSCRIBERS];
static pthread_barrier_t start_barrier;

static void *subscriber(void *argument)
{
    void **slot = argument;
    void *socket = slot[0];
    receive_one(socket);
    pthread_barrier_wait(&start_barrier);
    *(double *)slot[1] = measure_rate(socket);
    /* Keep receiving, because a full queue would block the publisher while others measure. */
    for (;;)
        receive_one(socket);
    return NULL;
}

static int compare(const void *a, const void *b)
{
    double difference = *(const double *)a - *(const double *)b;
    return difference < 0 ? -1 : difference > 0;
}

int main(int count, char **words)
{
    if (count != 5) {
        fprintf(stderr, "usage: libzmq ROLE ENDPOINT BYTES SECONDS\n");
        return 2;
    }
    const char *role = words[1], *endpoint = words[2];
    int curve = strncmp(role, "curve-", 6) == 0;
    body_bytes = strtoul(words[3], NULL, 10);
    window = strtod(words[4], NULL);
    body = calloc(1, body_bytes + 1);
    context = zmq_ctx_new();
    if (curve)
        role += 6;
    if (strcmp(role, "pull") == 0) {
        void *socket = open_socket(ZMQ_PULL, curve);
        bind_and_print(socket, endpoint);
        printf("%f\n", measure_rate(socket));
    } else if (strcmp(role, "push") == 0) {
        void *socket = open_socket(ZMQ_PUSH, curve);
        check(zmq_connect(socket, endpoint) == 0, "connect");
        send_forever(socket);
    } else if (strcmp(role, "inproc") == 0) {
        void *pull = open_socket(ZMQ_PULL, 0), *push = open_socket(ZMQ_PUSH, 0);
        pthread_t thread;
        check(zmq_bind(pull, "inproc://bench") == 0, "bind");
        check(zmq_connect(push, "inproc://bench") == 0, "connect");
        pthread_create(&thread, NULL, send_forever, push);
        printf("%f\n", measure_rate(pull));
    } else if (strcmp(role, "pub") == 0 || strcmp(role, "idle") == 0) {
        void *socket = open_socket(ZMQ_PUB, 0);
        int one = 1, backlog = 1000;
        check(zmq_setsockopt(socket, ZMQ_XPUB_NODROP, &one, sizeof one) == 0, "nodrop");
        check(zmq_setsockopt(socket, ZMQ_BACKLOG, &backlog, sizeof backlog) == 0, "backlog");
        bind_and_print(socket, endpoint);
        if (strcmp(role, "idle") == 0)
            for (;;)
                pause();
        send_forever(socket);
    } else if (strcmp(role, "sub") == 0) {
        void *slots[SUBSCRIBERS][2];
        double sum = 0;
        pthread_t threads[SUBSCRIBERS];
        pthread_barrier_init(&start_barrier, NULL, SUBSCRIBERS);
        for (int i = 0; i < SUBSCRIBERS; i++) {
            slots[i][0] = open_socket(ZMQ_SUB, 0);
            slots[i][1] = &rates[i];
            check(zmq_setsockopt(slots[i][0], ZMQ_SUBSCRIBE, "", 0) == 0, "subscribe");
            check(zmq_connect(slots[i][0], endpoint) == 0, "connect");
            pthread_create(&threads[i], NULL, subscriber, slots[i]);
        }
        for (int i = 0; i < SUBSCRIBERS; i++) {
            while (*(volatile double *)&rates[i] == 0)
                usleep(1000);
            sum += rates[i];
        }
        printf("%f\n", sum);
    } else if (strcmp(role, "rep") == 0) {
        void *socket = open_socket(ZMQ_REP, 0);
        bind_and_print(socket, endpoint);
        for (;;) {
            zmq_msg_t message;
            zmq_msg_init(&message);
            check(zmq_msg_recv(&message, socket, 0) >= 0, "receive");
            check(zmq_msg_send(&message, socket, 0) >= 0, "send");
        }
    } else if (strcmp(role, "req") == 0) {
        void *socket = open_socket(ZMQ_REQ, 0);
        size_t capacity = 10000000, count = 0;
        double *times = malloc(capacity * sizeof *times);
        check(zmq_connect(socket, endpoint) == 0, "connect");
        double begin = now(), start = begin;
        while (count < capacity && start - begin < WARM_UP_SECONDS + window) {
            send_one(socket);
            receive_one(socket);
            double end = now();
            if (start - begin >= WARM_UP_SECONDS)
                times[count++] = end - start;
            start = end;
        }
        qsort(times, count, sizeof *times, compare);
        printf("%f\n", times[count / 2] * 1e6);
    } else {
        fprintf(stderr, "no role %s\n", role);
        return 2;
    }
    fflush(stdout);
    /* Exit without cleanup, because sender threads are still running. */
    _exit(0);
}
