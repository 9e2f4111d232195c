// Sends messages as fast as possible, and prints the number accepted per second.
// Written in C, because Proton's Python binding is slower than the brokers under test.
// Usage: proton HOST:PORT ADDRESS BYTES WINDOW SECONDS

#include <proton/engine.h>
#include <proton/message.h>
#include <proton/proactor.h>
#include <proton/sasl.h>
#include <stdio.h>
#include <stdlib.h>
#include <time.h>

enum { WARM_UP = 2000 };

static pn_rwbytes_t encoded;
static long window, sent, accepted;
static double seconds, started_at;

static double now(void) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return time.tv_sec + time.tv_nsec / 1e9;
}

static void fail(const char *message) {
    fprintf(stderr, "%s\n", message);
    exit(1);
}

static void encode(size_t payload_bytes) {
    pn_message_t *message = pn_message();
    pn_message_set_subject(message, "bench.topic");
    pn_message_set_durable(message, true);
    pn_message_set_inferred(message, true);
    pn_data_put_binary(pn_message_body(message), pn_bytes(payload_bytes, calloc(payload_bytes, 1)));
    ssize_t bytes = pn_message_encode2(message, &encoded);
    if (bytes < 0) fail("cannot encode the message");
    encoded.size = bytes;
}

static void fill(pn_link_t *link) {
    for (; pn_link_credit(link) > 0 && sent - accepted < window; sent++) {
        pn_delivery(link, pn_dtag((const char *)&sent, sizeof sent));
        pn_link_send(link, encoded.start, encoded.size);
        pn_link_advance(link);
    }
}

static void settle(pn_delivery_t *delivery) {
    if (pn_delivery_remote_state(delivery) != PN_ACCEPTED) fail("a message was not accepted");
    pn_delivery_settle(delivery);
    if (++accepted == WARM_UP) started_at = now();
    if (accepted > WARM_UP && accepted % 64 == 0 && now() - started_at >= seconds) {
        printf("%f\n", (accepted - WARM_UP) / (now() - started_at));
        exit(0);
    }
}

int main(int count, char **arguments) {
    if (count != 6) fail("usage: proton HOST:PORT ADDRESS BYTES WINDOW SECONDS");
    encode(atol(arguments[3]));
    window = atol(arguments[4]);
    seconds = atof(arguments[5]);
    pn_transport_t *transport = pn_transport();
    pn_sasl_allowed_mechs(pn_sasl(transport), "ANONYMOUS");
    pn_connection_t *connection = pn_connection();
    pn_connection_set_container(connection, "flood");
    pn_connection_open(connection);
    pn_session_t *session = pn_session(connection);
    pn_session_open(session);
    pn_link_t *link = pn_sender(session, "flood");
    pn_terminus_set_address(pn_link_target(link), arguments[2]);
    pn_link_open(link);
    pn_proactor_t *proactor = pn_proactor();
    pn_proactor_connect2(proactor, connection, transport, arguments[1]);
    for (;;) {
        pn_event_batch_t *events = pn_proactor_wait(proactor);
        for (pn_event_t *event; (event = pn_event_batch_next(events));) {
            pn_event_type_t type = pn_event_type(event);
            if (type == PN_TRANSPORT_CLOSED || type == PN_SESSION_REMOTE_CLOSE ||
                type == PN_LINK_REMOTE_CLOSE) {
                fail(pn_event_type_name(type));
            }
            if (type == PN_DELIVERY) settle(pn_event_delivery(event));
            if (type == PN_DELIVERY || type == PN_LINK_FLOW) fill(link);
        }
        pn_proactor_done(proactor, events);
    }
}
