//! Tests that secrets follow their files, and appear in no output and not in the data folder.

use std::fs::Permissions;
use std::io::Write as _;
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use weida_testkit::{block_on, free_address, http_request};

use crate::common::running::{BlockingGateway, MQTT, MqttStream, wait_until};
use crate::running::http::read_head;

const MARKER: &str = "Zq81x";

/// Answers a waiting request, if there is one, with an error that repeats the request's secrets.
fn echo(server: &TcpListener) {
    let Ok((mut stream, _)) = server.accept() else {
        return;
    };
    let mut head = read_head(&stream);
    head.retain(|line| line.contains(MARKER));
    let body = format!("echo {}", head.join(" ").replace('/', "\\/"));
    let response = format!(
        "HTTP/1.1 400 X\r\ncontent-length: {}\r\n\r\n{body}",
        body.len()
    );
    // The gateway closes its first connection without a request.
    drop(stream.write_all(response.as_bytes()));
}

/// Appends the contents of all files in `folder`, with their paths.
fn read_files(folder: &Path, out: &mut Vec<(String, String)>) {
    for path in std::fs::read_dir(folder)
        .unwrap()
        .map(|entry| entry.unwrap().path())
    {
        if path.is_dir() {
            read_files(&path, out);
        } else if let Ok(bytes) = std::fs::read(&path) {
            let text = String::from_utf8_lossy(&bytes).into_owned();
            out.push((path.display().to_string(), text));
        }
    }
}

#[test]
fn no_output_has_a_secret_that_was_configured_sent_or_repeated() {
    let [server, broker] = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
    let http = server.local_addr().unwrap();
    let mqtt = broker.local_addr().unwrap();
    let mut gateway = BlockingGateway::new(&format!(
        "[[listener]]\nname = 'web'\nprotocol = 'http'\nbind = '127.0.0.1:0'\n\
         auth = ['jwt', 'http', 'anonymous']\n\
         [[acl]]\nprincipals = ['anonymous']\npublish = ['#']\n\
         [[credential]]\nhttp = {{ url = 'http://{http}/{MARKER}1', token_file = 'secret' }}\n\
         [[credential]]\njwt = {{ jwks_url = 'http://{http}/keys?{MARKER}2', issuer = 'i', \
         audience = 'a', token_file = 'secret' }}\n\
         [[broker]]\nname = 'plant'\nurl = 'mqtt://{mqtt}'\nusername = 'u'\n\
         password_file = 'secret'\n\
         [[broker]]\nname = 'hook'\nurl = 'http://{http}/{MARKER}3?key={MARKER}4'\n\
         token_file = 'secret'\nhttp.secret_headers.X-Key.secret_file = 'secret'\n\
         [[route]]\nname = 'r'\nfrom = {{ listener = 'web' }}\n\
         to = {{ broker = 'hook', path = '/in/id{{lookup.tokens[topic]}}?sig={MARKER}5' }}\n\
         lookup.tokens.t = '{MARKER}8'\n\
         [[route]]\nname = 'm'\nfrom = {{ listener = 'web', topic = 'm' }}\n\
         to = {{ broker = 'plant' }}"
    ));
    gateway.write("secret", &format!("{MARKER}6"));
    gateway.start_as(|builder| builder.arguments("-c gateway.toml --log debug run".split(' ')));

    let mut refused = MqttStream::new(broker.accept().unwrap().0);
    refused.receive(0x10);
    refused.send(
        0x20,
        &[b"\0\x86\x0e\x1f\0\x0becho ", MARKER.as_bytes(), b"6"].concat(),
    );
    let _clients = ["x-api-key:", "authorization: Bearer"].map(|field| {
        let mut client = TcpStream::connect(gateway.address()).unwrap();
        write!(client, "POST /t HTTP/1.1\r\n{field} {MARKER}7\r\n\r\n").unwrap();
        client
    });
    server.set_nonblocking(true).unwrap();
    let log = || gateway.started().process.stderr().join("\n");
    wait_until(|| {
        echo(&server);
        gateway.has_alarm("token_keys", "i")
            && log().contains("SEC001")
            && ["deadletters", "brokers"].map(|page| gateway.get(page).to_string().contains("echo"))
                == [true; 2]
    });

    let pages = [
        "status",
        "config",
        "routes",
        "routes/r",
        "brokers",
        "deadletters",
        "refusals",
        "topology",
    ];
    let mut outputs = Vec::from(pages.map(|page| (page.to_owned(), gateway.get(page).to_string())));
    for command in ["check", "status", "routes list"] {
        outputs.push((command.to_owned(), gateway.stdout_of(command)));
    }
    outputs.push(("log".to_owned(), log()));
    read_files(&gateway.path("data"), &mut outputs);
    let leaks = outputs.iter().filter_map(|(place, text)| {
        Some((
            place,
            String::from_iter(text[text.find(MARKER)?..].chars().take(40)),
        ))
    });
    assert_eq!(Vec::from_iter(leaks), []);
}

#[test]
fn new_content_ends_the_admin_token_and_an_unusable_file_opens_nothing() {
    let [old, new] = ["0", "1"].map(|digit| digit.repeat(32));
    let mut gateway = BlockingGateway::new(MQTT);
    let address = free_address();
    let keys = format!("admin.bind = '{address}'\nadmin.token_file = 'token'");
    gateway.edit("admin.bind = '127.0.0.1:0'", &keys);
    gateway.write("token", &old);
    gateway.start();
    let is_accepted = |token| {
        let response = block_on(http_request(address, "GET", "/api/v1/status", token));
        response.unwrap().0 == 200
    };
    assert!(is_accepted(Some(&*old)));
    let file = gateway.path("token");
    // The file's content and mode, and the token that works then.
    for (content, mode, valid) in [
        (&*new, 0o600, Some(&*new)),
        ("", 0o600, Some(&*new)),
        (&*new, 0o644, Some(&*new)),
        (&*old, 0o644, None),
        ("", 0o600, None),
        (&*old, 0o600, Some(&*old)),
        ("short", 0o600, None),
        (&*old, 0o600, Some(&*old)),
        ("# no token is left\n\n\n", 0o600, None),
        (&*new, 0o600, Some(&*new)),
    ] {
        gateway.write("next", content);
        std::fs::set_permissions(gateway.path("next"), Permissions::from_mode(mode)).unwrap();
        std::fs::rename(gateway.path("next"), &file).unwrap();
        for token in [&*new, &*old, "short"].map(Some) {
            assert_eq!(is_accepted(token), token == valid, "{content:?} {mode:o}");
        }
        assert!(!is_accepted(None));
    }
    std::fs::remove_file(&file).unwrap();
    assert_eq!([Some(&*new), None].map(is_accepted), [true, false]);
    // Not even root can read this as a file.
    std::fs::create_dir(&file).unwrap();
    let replacement = std::fs::File::open(&file).unwrap();
    replacement.set_modified(std::time::UNIX_EPOCH).unwrap();
    assert!(!is_accepted(Some(&*new)));
}
