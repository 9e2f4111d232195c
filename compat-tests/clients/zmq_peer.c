/* A test peer that uses the system's libzmq. It runs the same jobs as zmq_peer.py, but reads each
 * as a line of `key=value` pairs.
 *
 * It prints the same JSON lines: {"version": ...} first, then for each job {"bound": ...} followed
 * by {"done": ...} or {"error": ...}.
 */

#include <errno.h>
#include <pthread.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include <zmq.h>

#define TIMEOUT_MS 20000 /* timeout for each send and receive */
#define MAX_PARAMS 32

static struct {
    const char *key;
    const char *value;
} params[MAX_PARAMS];
static int param_count;
static char error_text[300];

static const char *param(const char *key, const char *fallback)
{
    for (int i = 0; i < param_count; i++)
        if (strcmp(params[i].key, key) == 0)
            return params[i].value;
    return fallback;
}

static void parse_params(char *line)
{
    param_count = 0;
    for (char *next = strtok(line, " \n"); next && param_count < MAX_PARAMS;
        next = strtok(NULL, " \n")) {
        char *equals = strchr(next, '=');
        if (!equals)
            continue;
        *equals = 0;
        params[param_count].key = next;
        params[param_count].value = equals + 1;
        param_count++;
    }
}

static int fail(const char *operation)
{
    if (!error_text[0])
        snprintf(error_text, sizeof error_text, "%s: %s", operation, zmq_strerror(zmq_errno()));
    return -1;
}

/* Messages are an optional head frame, `topic`, a number, and `size` times `x`. */

static char *body;
static size_t size;

static int send_one(void *socket, const char *head, long number)
{
    char text[20];
    int length = snprintf(text, sizeof text, "%ld", number);
    if (head && zmq_send(socket, head, strlen(head), ZMQ_SNDMORE) < 0)
        return fail("send");
    if (zmq_send(socket, "topic", 5, ZMQ_SNDMORE) < 0
        || zmq_send(socket, text, length, ZMQ_SNDMORE) < 0
        || zmq_send(socket, body, size, 0) < 0)
        return fail("send");
    return 0;
}

static int expect_frame(void *socket, const char *expected, size_t length, int more)
{
    zmq_msg_t frame;
    zmq_msg_init(&frame);
    if (zmq_msg_recv(&frame, socket, 0) < 0)
        return fail("receive");
    int same = zmq_msg_size(&frame) == length
        && memcmp(zmq_msg_data(&frame), expected, length) == 0;
    if (!same || zmq_msg_more(&frame) != more) {
        snprintf(error_text, sizeof error_text, "frame of %zu bytes, more %d, expected %.20s",
            zmq_msg_size(&frame),
                 zmq_msg_more(&frame), expected);
        same = 0;
    }
    zmq_msg_close(&frame);
    return same && !error_text[0] ? 0 : -1;
}

static int expect_one(void *socket, const char *head, long number)
{
    char text[20];
    int length = snprintf(text, sizeof text, "%ld", number);
    if (head && expect_frame(socket, head, strlen(head), 1))
        return -1;
    return expect_frame(socket, "topic", 5, 1) || expect_frame(socket, text, length, 1)
        || expect_frame(socket, body, size, 0)
        ? -1
        : 0;
}

/* Receives the whole message before replying, as REP requires. */
static int echo_one(void *socket)
{
    zmq_msg_t frames[16];
    int count = 0, more = 1;
    while (more && count < 16) {
        zmq_msg_init(&frames[count]);
        if (zmq_msg_recv(&frames[count], socket, 0) < 0)
            return fail("receive");
        more = zmq_msg_more(&frames[count++]);
    }
    for (int i = 0; i < count; i++)
        if (zmq_msg_send(&frames[i], socket, i + 1 < count ? ZMQ_SNDMORE : 0) < 0)
            return fail("send");
    return 0;
}

/* Runs the job's action. Returns the number of messages, or -1 on error. */
static long run_action(void *socket)
{
    const char *action = param("do", ""), *head = param("head", NULL);
    long count = atol(param("count", "0"));
    char line[8];
    if (param("hold", NULL) && !fgets(line, sizeof line, stdin))
        return fail("hold");
    if (strcmp(action, "flood") == 0) {
        int patience = 300;
        zmq_setsockopt(socket, ZMQ_SNDTIMEO, &patience, sizeof patience);
        for (long number = 0;; number++)
            if (send_one(socket, NULL, number)) {
                error_text[0] = 0;
                return number;
            }
    }
    if (strcmp(action, "publish") == 0 && expect_frame(socket, "\x01topic", 6, 0))
        return -1;
    for (long number = 0; number < count; number++) {
        int result = -1;
        if (strcmp(action, "send") == 0 || strcmp(action, "publish") == 0)
            result = send_one(socket, NULL, number);
        else if (strcmp(action, "receive") == 0)
            result = expect_one(socket, NULL, number);
        else if (strcmp(action, "echo") == 0)
            result = echo_one(socket);
        else if (strcmp(action, "ask") == 0)
            result = send_one(socket, head, number) ? -1 : expect_one(socket, head, number);
        if (result)
            return -1;
    }
    return count;
}

static void set_text(void *socket, int option, const char *key)
{
    const char *value = param(key, NULL);
    if (value && zmq_setsockopt(socket, option, value, strlen(value)))
        fail(key);
}

static void set_number(void *socket, int option, int value)
{
    if (zmq_setsockopt(socket, option, &value, sizeof value))
        fail("option");
}

static void set_security(void *socket)
{
    const char *mechanism = param("mechanism", "NULL");
    int server = atoi(param("server", "0"));
    if (strcmp(mechanism, "PLAIN") == 0 && server) {
        set_number(socket, ZMQ_PLAIN_SERVER, 1);
    } else if (strcmp(mechanism, "PLAIN") == 0) {
        zmq_setsockopt(socket, ZMQ_PLAIN_USERNAME, "ann", 3);
        zmq_setsockopt(socket, ZMQ_PLAIN_PASSWORD, "secret", 6);
    } else if (strcmp(mechanism, "CURVE") == 0 && server) {
        set_number(socket, ZMQ_CURVE_SERVER, 1);
        set_text(socket, ZMQ_CURVE_SECRETKEY, "server_secret");
    } else if (strcmp(mechanism, "CURVE") == 0) {
        set_text(socket, ZMQ_CURVE_SERVERKEY, "server_key");
        set_text(socket, ZMQ_CURVE_PUBLICKEY, "client_key");
        set_text(socket, ZMQ_CURVE_SECRETKEY, "client_secret");
    }
}

static int type_of(const char *name)
{
    static const char *const names[] = {"PAIR", "PUB", "SUB", "REQ", "REP", "DEALER", "ROUTER",
        "PULL", "PUSH", "XPUB", "XSUB"};
    for (int type = 0; type < 11; type++)
        if (strcmp(names[type], name) == 0)
            return type;
    return -1;
}

static void run(void *context)
{
    void *socket = zmq_socket(context, type_of(param("type", "")));
    char endpoint[300] = "";
    size_t length = sizeof endpoint;
    error_text[0] = 0;
    size = strtoul(param("size", "0"), NULL, 10);
    body = malloc(size + 1);
    memset(body, 'x', size);
    set_number(socket, ZMQ_LINGER, 2000);
    set_number(socket, ZMQ_RCVTIMEO, TIMEOUT_MS);
    set_number(socket, ZMQ_SNDTIMEO, TIMEOUT_MS);
    if (param("rcvhwm", NULL))
        set_number(socket, ZMQ_RCVHWM, atoi(param("rcvhwm", "")));
    if (param("sndhwm", NULL))
        set_number(socket, ZMQ_SNDHWM, atoi(param("sndhwm", "")));
    set_security(socket);
    set_text(socket, ZMQ_ROUTING_ID, "identity");
    set_text(socket, ZMQ_SUBSCRIBE, "subscribe");
    if (param("bind", NULL) && zmq_bind(socket, param("bind", "")))
        fail("bind");
    if (param("connect", NULL) && zmq_connect(socket, param("connect", "")))
        fail("connect");
    zmq_getsockopt(socket, ZMQ_LAST_ENDPOINT, endpoint, &length);
    if (!error_text[0]) {
        printf("{\"bound\": \"%s\"}\n", endpoint);
        fflush(stdout);
    }
    long done = error_text[0] ? -1 : run_action(socket);
    if (done < 0)
        printf("{\"error\": \"%s\"}\n", error_text);
    else
        printf("{\"done\": %ld}\n", done);
    fflush(stdout);
    zmq_close(socket);
    free(body);
}

/* A ZAP handler that accepts every CURVE key, and the PLAIN login ann/secret. */
static void *authenticate(void *context)
{
    void *socket = zmq_socket(context, ZMQ_REP);
    char frames[16][256];
    int lengths[16];
    zmq_bind(socket, "inproc://zeromq.zap.01");
    for (;;) {
        int count = 0, more = 1;
        size_t length = sizeof more;
        while (more && count < 16) {
            lengths[count] = zmq_recv(socket, frames[count], 256, 0);
            if (lengths[count] < 0) {
                zmq_close(socket);
                return NULL;
            }
            count++;
            zmq_getsockopt(socket, ZMQ_RCVMORE, &more, &length);
        }
        int plain = lengths[5] == 5 && memcmp(frames[5], "PLAIN", 5) == 0;
        int accepted = !plain || (lengths[6] == 3 && memcmp(frames[6], "ann", 3) == 0
            && lengths[7] == 6
                               && memcmp(frames[7], "secret", 6) == 0);
        zmq_send(socket, "1.0", 3, ZMQ_SNDMORE);
        zmq_send(socket, frames[1], lengths[1], ZMQ_SNDMORE);
        zmq_send(socket, accepted ? "200" : "400", 3, ZMQ_SNDMORE);
        zmq_send(socket, "", 0, ZMQ_SNDMORE);
        zmq_send(socket, "ann", 3, ZMQ_SNDMORE);
        zmq_send(socket, "", 0, 0);
    }
}

int main(void)
{
    void *context = zmq_ctx_new();
    int major, minor, patch;
    char line[4096];
    pthread_t handler;
    pthread_create(&handler, NULL, authenticate, context);
    zmq_version(&major, &minor, &patch);
    printf("{\"version\": \"%d.%d.%d\"}\n", major, minor, patch);
    fflush(stdout);
    while (fgets(line, sizeof line, stdin)) {
        parse_params(line);
        run(context);
    }
    zmq_ctx_term(context);
    pthread_join(handler, NULL);
    return 0;
}
