//! HTTP as a source and a destination of a running gateway.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{TcpListener, TcpStream};

use weida_testkit::{TestCa, free_address};

use crate::common::running::{BlockingGateway, MQTT, TIMEOUT, wait_until};

/// Answers the next request with `status`, and returns its head.
fn respond(server: &TcpListener, status: u16) -> Vec<String> {
    respond_with_headers(server, status, "")
}

fn respond_with_headers(server: &TcpListener, status: u16, headers: &str) -> Vec<String> {
    server.set_nonblocking(true).unwrap();
    let mut head = Vec::new();
    wait_until(|| {
        let Ok((mut stream, _)) = server.accept() else {
            return false;
        };
        head = read_head(&stream);
        // The gateway closes its first connection without a request.
        if !head.is_empty() {
            write!(
                stream,
                "HTTP/1.1 {status} X\r\n{headers}connection: close\r\ncontent-length: 0\r\n\r\n"
            )
            .unwrap();
        }
        !head.is_empty()
    });
    head
}

pub(crate) fn read_head(stream: &TcpStream) -> Vec<String> {
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    let lines = BufReader::new(stream).lines().map_while(Result::ok);
    lines.take_while(|line| !line.is_empty()).collect()
}

#[test]
fn spooled_message_keeps_its_idempotency_key_across_a_restart() {
    let server = TcpListener::bind(free_address()).unwrap();
    let mut gateway = BlockingGateway::run(&format!(
        "[[listener]]\nname = 'web'\nprotocol = 'http'\nbind = '127.0.0.1:0'\n\
         auth = ['anonymous']\n[[acl]]\nprincipals = ['anonymous']\npublish = ['#']\n\
         [[broker]]\nname = 'hook'\nurl = 'http://{}'\n\
         [[route]]\nname = 'r'\nfrom = {{ listener = 'web' }}\noverflow = 'spill'\n\
         to = {{ broker = 'hook', path = '/to/{{topic}}/{{json.id}}' }}",
        server.local_addr().unwrap()
    ));
    let mut client = TcpStream::connect(gateway.address()).unwrap();
    let request = "POST /a%20b HTTP/1.1\r\ncontent-length: 12\r\n\r\n{\"id\":\"x/y\"}";
    client.write_all(request.as_bytes()).unwrap();
    let first = respond(&server, 503);
    assert_eq!(first[0], "POST /to/a%20b/x%2Fy HTTP/1.1");
    assert!(
        first
            .iter()
            .any(|line| line.starts_with("Idempotency-Key: "))
    );
    let address = server.local_addr().unwrap();
    drop(server);
    assert_eq!(read_head(&client)[0], "HTTP/1.1 202 Accepted");
    gateway.stop();

    let server = TcpListener::bind(address).unwrap();
    gateway.start();
    assert_eq!(respond(&server, 200), first);
}

#[test]
fn header_rules_and_deny_lists_hold_in_any_spelling() {
    let server = TcpListener::bind("127.0.0.1:0").unwrap();
    let gateway = BlockingGateway::run(&format!(
        "{MQTT}[[acl]]\nprincipals = ['anonymous']\ndeny_publish = ['admin/#']\n\
         [[broker]]\nname = 'hook'\nurl = 'http://{}'\n\
         [[route]]\nname = 'r'\noverflow = 'block'\n\
         from = {{ listener = 'mqtt', topic = 'in/#' }}\n\
         to = {{ broker = 'hook', path = '/{{rest}}' }}\nheaders.compute.X-User = 'principal'\n\
         headers.set.X-Tenant = 'shop'\nheaders.remove = ['X-Admin', 'X-Internal-*']",
        server.local_addr().unwrap()
    ));
    let mut client = gateway.client("a");
    let text = |text: &str| [&[0, text.len() as u8], text.as_bytes()].concat();
    for topic in ["in/admin/x", "in/Admin/x"] {
        client.send(0x32, &[text(topic), vec![0, 1, 0]].concat());
        assert_eq!(client.receive(0x40)[2], 0x87, "{topic}");
    }
    let names = [
        "x-user",
        "X_USER",
        "x.tenant",
        "x_admin",
        "x_internal.id",
        "x-other",
    ];
    let properties = names.map(|name| [vec![0x26], text(name), text("sent")].concat());
    let properties = properties.concat();
    let head = [text("in//admin"), vec![0, 1, properties.len() as u8]].concat();
    client.send(0x32, &[head, properties].concat());
    let mut head = respond(&server, 200);
    assert_eq!(head[0], "POST /%25%25/admin HTTP/1.1");
    head.retain(|line| line.starts_with('X'));
    head.sort();
    assert_eq!(
        head,
        ["X-Other: sent", "X-Tenant: shop", "X-User: anonymous"]
    );
}

#[test]
fn cloud_event_takes_the_form_of_each_binding() {
    let server = TcpListener::bind("127.0.0.1:0").unwrap();
    let gateway = BlockingGateway::run(&format!(
        "{MQTT}[[broker]]\nname = 'hook'\nurl = 'http://{}'\n\
         [[route]]\nname = 'r'\nfrom = {{ listener = 'mqtt', topic = 'in' }}\n\
         to = {{ broker = 'hook' }}",
        server.local_addr().unwrap()
    ));
    let text = |text: &str| [&[0, text.len() as u8], text.as_bytes()].concat();
    let names = ["specversion", "id", "source", "type", "shard"];
    let properties = names.map(|name| [vec![0x26], text(name), text("1")].concat());
    let properties = properties.concat();
    let head = [text("in"), vec![0, 1, properties.len() as u8]].concat();
    let mut client = gateway.client("a");
    client.send(0x32, &[head, properties].concat());
    let mut head = respond(&server, 200);
    head.retain(|line| line.ends_with(": 1"));
    let expected = ["Specversion", "Id", "Source", "Type", "Shard"];
    assert_eq!(head, expected.map(|name| format!("Ce-{name}: 1")));
}

#[test]
fn cloud_event_in_a_reply_takes_the_form_of_its_requester() {
    let server = TcpListener::bind("127.0.0.1:0").unwrap();
    let gateway = BlockingGateway::run(&format!(
        "{MQTT}[[broker]]\nname = 'hook'\nurl = 'http://{}'\n\
         [[route]]\nname = 'r'\nfrom = {{ listener = 'mqtt', topic = 'in' }}\n\
         to = {{ broker = 'hook', reply = true }}\nreply_prefix = 'replies/'\ntimeout = '5m'",
        server.local_addr().unwrap()
    ));
    let mut client = gateway.client("a");
    client.send(0x82, b"\0\x01\0\0\x09replies/a\0");
    client.receive(0x90);
    client.send(0x30, b"\0\x02in\x0c\x08\0\x09replies/a");
    let event = "ce-specversion: 1.0\r\nce-id: 7\r\nce-source: /a\r\nce-type: done\r\n";
    respond_with_headers(&server, 200, event);
    let reply = client.receive(0x30);
    let reply = String::from_utf8_lossy(&reply);
    assert!(reply.contains("\0\x04type\0\x04done"), "{reply:?}");
    assert!(!reply.contains("ce-"), "{reply:?}");
}

#[test]
fn kept_credentials_are_masked_in_dead_letters() {
    let gateway = BlockingGateway::run(&format!(
        "[[listener]]\nname = 'web'\nprotocol = 'http'\nbind = '127.0.0.1:0'\n\
         auth = ['anonymous']\n[[acl]]\nprincipals = ['anonymous']\npublish = ['#']\n\
         [[broker]]\nname = 'far'\nurl = 'mqtt://{}'\n\
         [[route]]\nname = 'r'\nto.broker = 'far'\ntransform = 'query.missing'\noverflow = 'spill'\n\
         from = {{ listener = 'web', keep_headers = ['Cookie', 'Authorization', 'X-Auth'] }}",
        free_address()
    ));
    let mut client = TcpStream::connect(gateway.address()).unwrap();
    let request = "POST /a?key=hidden HTTP/1.1\r\nCookie: hidden-always\r\n\
                   Authorization: hidden-always\r\nX-Auth: hidden\r\nX-Site: ulm\r\n\r\n";
    client.write_all(request.as_bytes()).unwrap();
    wait_until(|| gateway.get("routes/r")["dead_letters"] == 1);
    gateway.stdout_of("routes pause r");
    for (page, secret) in [("deadletters", "hidden"), ("spools/r", "hidden-always")] {
        let text = gateway.get(page).to_string();
        assert!(text.contains(r#"["cookie","***"]"#), "{text}");
        assert!(text.contains("ulm") && !text.contains(secret), "{text}");
    }
}

#[test]
fn tracker_reports_to_the_root_path() {
    let server = TcpListener::bind(free_address()).unwrap();
    let gateway = BlockingGateway::run(&format!(
        "[[listener]]\nname = 'web'\nprotocol = 'http'\nbind = '127.0.0.1:0'\n\
         auth = ['anonymous']\n[[acl]]\nprincipals = ['anonymous']\npublish = ['+']\n\
         [[broker]]\nname = 'hook'\nurl = 'http://{}'\n\
         [[route]]\nname = 'r'\nfrom = {{ listener = 'web', topic = '+' }}\noverflow = 'spill'\n\
         to = {{ broker = 'hook', path = '/trackers/{{query.id}}' }}",
        server.local_addr().unwrap()
    ));
    let mut client = TcpStream::connect(gateway.address()).unwrap();
    client.write_all(b"POST /?id=7 HTTP/1.1\r\n\r\n").unwrap();
    assert_eq!(respond(&server, 200)[0], "POST /trackers/7 HTTP/1.1");
    assert_eq!(read_head(&client)[0], "HTTP/1.1 202 Accepted");
}

#[test]
fn one_way_message_on_a_request_route_outlives_its_sender() {
    let address = free_address();
    let gateway = BlockingGateway::run(&format!(
        "{MQTT}[[broker]]\nname = 'hook'\nurl = 'http://{address}'\nreconnect.max = '200ms'\n\
         [[route]]\nname = 'r'\nfrom = {{ listener = 'mqtt', topic = 'in' }}\n\
         to = {{ broker = 'hook', path = '/event', reply = true }}\ntimeout = '5m'"
    ));
    let mut client = gateway.client("a");
    client.send(0x30, b"\0\x02in\0x");
    client.send(0xc0, b"");
    client.receive(0xd0);
    drop(client);
    // This takes over the session, so the first connection has ended.
    let _next = gateway.client("a");
    let server = TcpListener::bind(address).unwrap();
    assert_eq!(respond(&server, 200)[0], "POST /event HTTP/1.1");
}

#[test]
fn one_way_message_on_a_request_route_survives_an_outage_and_a_restart() {
    let address = free_address();
    let mut gateway = BlockingGateway::run(&format!(
        "{MQTT}[[broker]]\nname = 'hook'\nurl = 'http://{address}'\n\
         [[route]]\nname = 'r'\nfrom = {{ listener = 'mqtt', topic = 'in' }}\n\
         to = {{ broker = 'hook', path = '/event', reply = true }}"
    ));
    let mut client = gateway.client("a");
    client.send(0x32, b"\0\x02in\0\x01\0x");
    client.receive(0x40);
    gateway.stop();
    let server = TcpListener::bind(address).unwrap();
    gateway.start();
    for status in [503, 200] {
        assert_eq!(respond(&server, status)[0], "POST /event HTTP/1.1");
    }
}

#[test]
fn check_says_that_a_route_is_not_ordered() {
    let gateway = BlockingGateway::new(&format!(
        "{MQTT}[[broker]]\nname = 'hook'\nurl = 'http://localhost'\n[[route]]\nname = 'r'\n\
         from = {{ listener = 'mqtt', topic = '#' }}\nto = {{ broker = 'hook', ordered = false }}"
    ));
    assert!(gateway.stdout_of("check").contains("  not ordered"));
}

/// The gateway posts the event to its own listener, which publishes it to the MQTT client.
#[test]
fn client_event_reaches_a_webhook_over_mutual_tls() {
    let address = free_address();
    let mut gateway = BlockingGateway::new(&format!(
        "{MQTT}\
         [[listener]]\nname = 'web'\nprotocol = 'http'\nbind = '{address}'\n\
         auth = ['client-cert']\n\
         tls = {{ cert_file = 'web.crt', key_file = 'web.key', client_ca_file = 'ca.crt' }}\n\
         [[acl]]\nprincipals = ['cert-subject:CN=ann']\nlistener = 'web'\npublish = ['{{user}}/#']\n\
         [[broker]]\nname = 'hook'\nurl = 'https://{address}'\n\
         tls = {{ ca_file = 'ca.crt', cert_file = 'ann.crt', key_file = 'ann.key', \
         server_name = 'localhost' }}\n\
         [[route]]\nname = 'presence'\n\
         from = {{ listener = 'mqtt', topic = '$SYS/gateway/clients/+/disconnected' }}\n\
         to = {{ broker = 'hook', path = '/ann/{{1}}' }}\n\
         [[route]]\nname = 'back'\nfrom = {{ listener = 'web' }}\nto = {{ listener = 'mqtt' }}"
    ));
    let ca = TestCa::new().unwrap();
    gateway.write("ca.crt", ca.pem());
    for (name, pair) in [
        ("web", ca.server(&["localhost"])),
        ("ann", ca.client("ann")),
    ] {
        let pair = pair.unwrap();
        gateway.write(&format!("{name}.crt"), &pair.cert_pem);
        gateway.write(&format!("{name}.key"), &pair.key_pem);
    }
    gateway.start();
    let mut watcher = gateway.client("watcher");
    watcher.send(0x82, b"\0\x01\0\0\x01#\0");
    watcher.receive(0x90);
    drop(gateway.client("press-7"));
    let publish = watcher.receive(0x30);
    let text = String::from_utf8_lossy(&publish);
    assert!(
        text.contains("ann/press-7") && text.contains(r#""reason":"lost""#),
        "{text}"
    );
    gateway.stop();
}

#[test]
fn shutdown_reports_each_client_as_disconnected_once() {
    let mut gateway = BlockingGateway::run(&format!(
        "{MQTT}[[route]]\nname = 'presence'\n\
         from = {{ listener = 'mqtt', topic = '$SYS/gateway/clients/+/disconnected' }}\n\
         to = {{ listener = 'mqtt', topic = 'gone/{{1}}', qos = 0 }}"
    ));
    let mut watcher = gateway.client("watcher");
    watcher.send(0x82, b"\0\x01\0\0\x0cgone/press-7\0");
    watcher.receive(0x90);
    let mut device = gateway.client("press-7");
    device.ping();
    gateway.terminate();
    let event = String::from_utf8_lossy(&watcher.receive(0x30)).into_owned();
    assert!(event.contains(r#""reason":"shutdown""#), "{event}");
    watcher.receive(0xE0);
}
