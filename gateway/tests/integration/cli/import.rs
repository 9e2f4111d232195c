//! `import`: what the converted configurations contain, and what is listed as not converted.

use std::os::unix::fs::PermissionsExt as _;

use toml::{Table, Value};

use crate::cli::{run_gateway, text};

/// `a secret`, as `mosquitto_passwd` hashes it.
const PASSWD: &str = "ann:$7$101$IbEX8DJRSsEZjuUY$4A2C88pZCm8owkOcuCzls+CHyWeLcDR3YdTI\
                      P1goWP1dCUEaHcmzU8RlEmidd/qYPloxdlA1Y/Mg/3c/NMwp6w==\n";

struct Imported {
    code: Option<i32>,
    config: Table,
    notes: String,
}

impl Imported {
    /// Converts the first of `files`. A result with exit code 0 must pass `check`.
    fn new(format: &str, files: &[(&str, impl AsRef<[u8]>)]) -> Self {
        let folder = tempfile::tempdir().unwrap();
        for (name, content) in files {
            let path = folder.path().join(name);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(&path, content).unwrap();
            std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o600)).unwrap();
        }
        let output = run_gateway(folder.path(), &["import", format, files[0].0], "");
        if output.status.success() {
            std::fs::write(folder.path().join("gateway.toml"), &output.stdout).unwrap();
            let check = run_gateway(folder.path(), &["check"], "");
            assert!(check.status.success(), "{}", text(&check.stderr));
        }
        Self {
            code: output.status.code(),
            config: text(&output.stdout).parse().unwrap(),
            notes: text(&output.stderr).to_owned(),
        }
    }

    fn valid(format: &str, files: &[(&str, impl AsRef<[u8]>)]) -> Self {
        let imported = Self::new(format, files);
        assert_eq!(imported.code, Some(0), "{}", imported.notes);
        imported
    }

    /// Asserts that the output has as many tables of each kind as `expected`, each with at least
    /// its keys. `false` stands for a key that is false or absent.
    #[track_caller]
    fn assert_has(&self, expected: &str) {
        fn contains(found: Option<&Value>, expected: &Value) -> bool {
            match (found, expected) {
                (Some(Value::Table(found)), Value::Table(keys)) => keys
                    .iter()
                    .all(|(key, value)| contains(found.get(key), value)),
                (Some(Value::Array(found)), Value::Array(items)) => {
                    let mut pairs = found.iter().zip(items);
                    found.len() == items.len() && pairs.all(|(one, two)| contains(Some(one), two))
                }
                (None, Value::Boolean(false)) => true,
                (found, expected) => found == Some(expected),
            }
        }
        let found = self.config.clone().into();
        let expected = expected.parse::<Table>().unwrap();
        assert!(contains(Some(&found), &expected.into()), "{}", self.config);
    }

    #[track_caller]
    fn assert_notes(&self, expected: &[&str]) {
        for note in expected {
            assert!(self.notes.contains(note), "{note}\n{}", self.notes);
        }
    }
}

#[test]
fn empty_mosquitto_file_admits_only_local_clients() {
    let imported = Imported::valid("mosquitto", &[("m.conf", "# nothing\n")]);
    imported.assert_has("listener = [{ bind = '127.0.0.1:1883', auth = ['anonymous'] }]");
    assert_eq!(imported.notes, "");
}

#[test]
fn limits_and_included_files_are_converted_and_the_rest_is_listed() {
    let main = "persistent_client_expiration 2w\nmax_queued_messages 0\nmessage_size_limit 4096\n\
                pid_file /run/m.pid\npassword_file passwd\ninclude_dir d\nnew_option 1\n";
    let imported = Imported::valid(
        "mosquitto",
        &[
            ("m.conf", main),
            ("passwd", PASSWD),
            (
                "d/B.conf",
                "listener 9001 ::1\nprotocol websockets\nhttp_dir /www\n",
            ),
            ("d/a.conf", "listener 1884\nmax_connections 50\n"),
            ("d/c.conf.old", "listener 1885\n"),
        ],
    );
    imported.assert_has(
        "limits.max_message_bytes = '4KiB'
        [[listener]]
        bind = '0.0.0.0:1884'
        auth = ['password']
        max_sessions = 50
        session_expiry_max = '14d'
        mqtt = { queue_messages = 1000000, websocket = false }
        [[listener]]
        bind = '[::1]:9001'
        allow_plaintext_password = false
        mqtt.websocket = {}",
    );
    imported.assert_notes(&[
        "m.conf:4: `pid_file`",
        "m.conf:7: `new_option`",
        "B.conf:3: `http_",
    ]);
}

#[test]
fn acl_file_never_grants_more_than_in_mosquitto() {
    let conf = "listener 1883 localhost\nallow_anonymous true\npassword_file passwd\nacl_file acl";
    let acl = "topic read news/#\nuser ann\ntopic $SYS/#\ntopic a/{user}\ntopic deny b/{user}\n\
               user bo*\ntopic #\ntopic deny c\nuser ann\ntopic write with space\n\
               pattern write dev/%u/#\npattern read id/%c\n";
    let files = [("m.conf", conf), ("passwd", PASSWD), ("acl", acl)];
    let imported = Imported::valid("mosquitto", &files);
    imported.assert_has(
        "[[acl]]
        principals = ['user:ann']
        publish = ['$SYS/broker/connection/+/state', 'with space']
        subscribe = ['$SYS/#']
        deny_publish = ['b/+']
        deny_subscribe = ['b/+']
        [[acl]]
        principals = ['user:bo*']
        publish = false
        subscribe = false
        deny_publish = ['c']
        [[acl]]
        principals = ['user:*']
        publish = ['dev/{user}/#']
        subscribe = ['id/{client_id}']
        [[acl]]
        principals = ['anonymous']
        publish = false
        subscribe = ['news/#', 'id/{client_id}']",
    );
    imported.assert_notes(&["acl:4: ", "acl:5: ", "acl:6: "]);
}

#[test]
fn protection_without_an_equivalent_closes_the_listener_or_bridge() {
    for setting in [
        "plugin /usr/lib/security.so",
        "mount_point site/",
        "psk_hint hint",
        "require_certificate true",
        "use_identity_as_username true",
        "use_subject_as_username true",
    ] {
        let conf = format!("listener 1883\nallow_anonymous true\n{setting}\n");
        let imported = Imported::new("mosquitto", &[("m.conf", &conf)]);
        assert_eq!(imported.code, Some(3), "nothing is left to run");
        imported.assert_has("listener = false");
        imported.assert_notes(&["m.conf:3: the listener of line 1 is left out"]);
    }
    Imported::new("mosquitto", &[("m.conf", "listener 1883")]).assert_has("listener = false");
    for setting in ["bridge_psk 00ff", "bridge_capath /etc/mosquitto/ca"] {
        let conf = format!("connection up\naddress a.example\ntopic #\n{setting}\n");
        let imported = Imported::valid("mosquitto", &[("m.conf", &conf)]);
        imported.assert_has("broker = false\nroute = false");
        imported.assert_notes(&["m.conf:4: the bridge of line 1 is left out"]);
    }
}

#[test]
fn invalid_input_prints_no_configuration() {
    let open = "listener 1883\nallow_anonymous true\nacl_file acl";
    let elsewhere =
        "per_listener_settings true\nlistener 1883\nallow_anonymous true\ninclude_dir d";
    for (files, error) in [
        ([("m.conf", open), ("other", "")], "cannot read"),
        (
            [("m.conf", open), ("acl", "topic #\ntopic denny a")],
            "acl:2: ",
        ),
        (
            [("m.conf", elsewhere), ("d/a.conf", "acl_file acl")],
            "a.conf:1: ",
        ),
        (
            [("m.conf", "allow_anonymous no"), ("other", "")],
            "m.conf:1: ",
        ),
    ] {
        let imported = Imported::new("mosquitto", &files);
        assert_eq!((imported.code, imported.config.len()), (Some(1), 0));
        imported.assert_notes(&[error]);
    }
    let imported = Imported::new("shovel", &[("d.json", "{\n\"parameters\": [}")]);
    assert_eq!(imported.code, Some(1));
    imported.assert_notes(&["d.json:2: invalid JSON"]);
}

#[test]
fn listeners_share_a_group_unless_their_files_conflict() {
    let convert = |more: &str| {
        let conf = format!(
            "per_listener_settings true\nlistener 1 localhost\npassword_file one\nacl_file acl\n\
             listener 2 localhost\n{more}\nconnection up\naddress a.example\ntopic x"
        );
        let files = [
            ("m.conf", &*conf),
            ("one", PASSWD),
            ("two", PASSWD),
            ("acl", "pattern a/%u"),
        ];
        Imported::valid("mosquitto", &files)
    };
    convert("allow_anonymous true").assert_has(
        "listener = [{ auth = ['password'] }, { auth = ['anonymous'], mqtt.group = false }]
        acl = [
            { listener = false, principals = ['user:*'], subscribe = ['a/{user}'] },
            { listener = false, principals = ['anonymous'], subscribe = ['#', '$SYS/#'] },
        ]
        route = [{ from.listener = 'mqtt-1' }, { from.listener = 'mqtt-2' }]",
    );
    convert("password_file one").assert_has(
        "listener = [{ mqtt.group = false }, { mqtt.group = 'mqtt-2' }]
        acl = [
            { listener = 'mqtt-1', subscribe = ['a/{user}'] },
            { listener = 'mqtt-2', subscribe = ['#', '$SYS/#'] },
        ]
        route = [
            { to.listener = 'mqtt-2' },
            { to.broker = 'up' },
            { to.listener = 'mqtt-1' },
            { to.broker = 'up' },
        ]",
    );
    let other_users = convert("password_file two\nacl_file acl");
    other_users.assert_has("listener = [{ name = 'mqtt-1' }]\ncredential = [{}]");
    other_users.assert_notes(&["m.conf:5: this listener is left out"]);
}

#[test]
fn bridge_topics_become_routes() {
    let conf = "connection Cloud_1\naddresses a.example:8883 ::1:8883\n\
                bridge_capath /etc/ssl/certs\n\
                bridge_alpn x-amzn-mqtt-ca\nremote_clientid site-7\nremote_username me\n\
                remote_password s3 cret\nbridge_protocol_version mqttv31\ncleansession true\n\
                try_private false\nnotifications false\nrestart_timeout 10 30\n\
                topic a/#\ntopic b\ntopic +/x/# out 1 l/ r/\ntopic \"\" in 2 here there\n\
                topic $aws/things/# both 1\ntopic a/b out 1\n";
    let imported = Imported::valid("mosquitto", &[("m.conf", conf)]);
    imported.assert_has(
        "route = [
            { from = { topic = ['a/#', 'b'], qos = 0 }, to.broker = 'cloud-1', overflow = false },
            { from.topic = 'l/+/x/#', to.topic = 'r/{1}/x/{rest}', overflow = false },
            { from.topic = '$aws/things/#', to.topic = '$aws/things/{rest}' },
            { from.topic = 'a/b', to.topic = false },
            { from = { broker = 'cloud-1', topic = 'there', qos = 2 }, to.topic = 'here' },
            { from.topic = '$aws/things/#', to.listener = 'mqtt-1883' },
        ]
        [[broker]]
        url = ['mqtts://a.example:8883', 'mqtts://[::1]:8883']
        password = 's3 cret'
        tls.alpn = 'x-amzn-mqtt-ca'
        reconnect = { min = '10s', max = '30s' }
        mqtt = { client_id = 'site-7', version = '3.1', clean_start = true, bridge = false }",
    );
    imported.assert_notes(&["m.conf:18: a message that matches both"]);
    assert!(!imported.notes.contains("s3 cret"), "{}", imported.notes);
}

#[test]
fn routes_spill_only_where_mosquitto_queued_qos_0() {
    let queue = "queue_qos0_messages true";
    for (global, keys, overflow) in [
        ("", "", "false"),
        (queue, "", "'spill'"),
        (queue, "cleansession true", "false"),
        (queue, "local_cleansession true", "false"),
        (
            queue,
            "cleansession true\nlocal_cleansession false",
            "'spill'",
        ),
    ] {
        let topics = "topic a out 0\ntopic b both 1";
        let conf = format!("{global}\nconnection up\naddress a.example\n{keys}\n{topics}\n");
        Imported::valid("mosquitto", &[("m.conf", &conf)]).assert_has(&format!(
            "route = [{{ overflow = {overflow} }}, {{ overflow = {overflow} }}, \
             {{ overflow = false }}]"
        ));
    }
}

#[test]
fn incoming_messages_wait_for_the_subscribers_that_mosquitto_had_stored() {
    let bridge = "connection up\naddress a.example\ntopic a out 1\ntopic b in 0\ntopic c in 1\n";
    let stored = format!("persistence true\n{bridge}");
    let imported = Imported::valid("mosquitto", &[("m.conf", &stored)]);
    imported.assert_has(
        "route = [
            { from.topic = 'a', on_unroutable = false },
            { from.topic = 'b', on_unroutable = false },
            { from.topic = 'c', on_unroutable = 'retry' },
        ]",
    );
    imported.assert_notes(&["m.conf:2: route `up-to-mqtt-1883-2` keeps each message"]);
    Imported::valid("mosquitto", &[("m.conf", bridge)])
        .assert_has("route = [{}, {}, { from.topic = 'c', on_unroutable = false }]");
}

#[test]
fn shared_subscriptions_of_a_bridge_stay_shared() {
    let conf = "connection up\naddress a.example\ntopic $share/g/a/# in 1\n\
                topic b/# in 1 local/ $share/g/\ntopic c in 1\n";
    Imported::valid("mosquitto", &[("m.conf", conf)]).assert_has(
        "route = [
            { from = { topic = ['a/#', 'b/#'], shared = 'g' }, to.topic = false },
            { from = { topic = 'c', shared = false } },
        ]",
    );
}

#[test]
fn ipv6_listener_that_would_also_accept_ipv4_gets_a_note() {
    for listener in ["listener 1883 ::", "listener 1883\nsocket_domain ipv6"] {
        let conf = format!("{listener}\nallow_anonymous true");
        let imported = Imported::valid("mosquitto", &[("m.conf", &conf)]);
        imported.assert_notes(&["m.conf:1: `[::]:1883` also accepts IPv4"]);
    }
}

#[test]
fn shovels_become_routes() {
    let definitions = r#"{ "parameters": [
        { "component": "shovel", "name": "Orders EU", "value": {
            "src-uri": "amqp:///eu", "src-queue": "orders", "src-prefetch-count": 50,
            "src-queue-args": { "x-queue-type": "quorum", "x-max-length": 9 },
            "src-consumer-args": { "x-priority": 5 }, "ack-mode": "on-confirm",
            "dest-uri": ["amqp://me:s3%40@a/%2F?heartbeat=5", "amqp://me:s3%40@b?heartbeat=5"],
            "dest-add-forward-headers": true, "dest-add-timestamp-header": false } },
        { "component": "shovel", "name": "once", "value": {
            "src-uri": "amqp:///eu", "src-exchange": "fan", "src-delete-after": "queue-length",
            "dest-protocol": "amqp10", "dest-uri": "amqps://me:s3cret@bus?hostname=vhost:x",
            "dest-address": "/queues/in", "dest-application-properties": { "via": "eu" } } },
        { "component": "shovel", "name": "keyless", "value": {
            "src-uri": "amqp:///eu", "src-queue": "q", "dest-uri": "amqp:///eu",
            "dest-exchange": "fan", "dest-exchange-key": "" } },
        { "component": "shovel", "name": "bad", "value": { "src-uri": "s3cret" } },
        { "component": "federation-upstream", "name": "up", "value": {} } ] }"#;
    let imported = Imported::valid("shovel", &[("d.json", definitions)]);
    imported.assert_has(
        "broker = [
            { url = 'amqp://localhost:5672/eu', username = false },
            { url = ['amqp://a:5672/%2F', 'amqp://b:5672'], password = 's3@' },
            { url = 'amqps://bus:5671/x', protocol = 'amqp10' },
        ]
        [[route]]
        name = 'orders-eu'
        to = { exchange = '{exchange}', topic = false }
        [route.from]
        queue = 'orders'
        prefetch = 50
        arguments.x-priority = 5
        declare = { type = 'quorum', arguments.x-max-length = 9 }
        [[route]]
        enabled = false
        to.address = '/queues/in'
        headers.set.via = 'eu'
        [[route]]
        to.exchange = 'fan'",
    );
    imported.assert_notes(&[
        "d.json:2: shovel \"Orders EU\": `dest-add-forward-headers` is not converted",
        "d.json:8: shovel \"once\": the route is disabled",
        "d.json:15: shovel \"bad\": left out",
        "d.json:16: federation-upstream \"up\": not converted",
    ]);
    assert!(!imported.notes.contains("timestamp") && !imported.notes.contains("s3"));
}

#[test]
fn latin1_is_allowed_in_comments_and_named_elsewhere() {
    let conf =
        b"# K\xfchlraum\nlistener 1883 127.0.0.1 # B\xfcro\nallow_anonymous true\nacl_file acl";
    let acl = b"# K\xfchlraum\ntopic a/#\n";
    Imported::valid("mosquitto", &[("m.conf", &conf[..]), ("acl", acl)])
        .assert_has("acl = [{ publish = ['a/#'] }]");
    for line in [&b"remote_password a #gr\xfcn"[..], b"topic # in 0 gr\xfcn/"] {
        let conf = [b"connection up\naddress a.example\n", line].concat();
        let imported = Imported::new("mosquitto", &[("m.conf", conf)]);
        assert_eq!(imported.code, Some(1));
        imported.assert_notes(&["m.conf:3: this line is not UTF-8"]);
    }
}

#[test]
fn local_bridge_state_and_statistics_get_a_note() {
    let bridge = "connection up\naddress a.example\ntopic a out 1\n";
    for (keys, note) in [
        (
            "",
            "m.conf:1: local clients no longer get the bridge's state",
        ),
        ("notification_topic up/state", "m.conf:4: local clients"),
        ("topic $SYS/broker/# out", "m.conf:4: Mosquitto's `$SYS`"),
    ] {
        Imported::valid("mosquitto", &[("m.conf", format!("{bridge}{keys}"))])
            .assert_notes(&[note]);
    }
    let silent = format!("{bridge}notifications false");
    assert_eq!(
        Imported::valid("mosquitto", &[("m.conf", silent)]).notes,
        ""
    );
}

#[test]
fn http_api_listener_and_stray_tls_version_do_not_stop_the_import() {
    let main = "listener 1883\nallow_anonymous true\nlistener 9883\nprotocol http_api\n\
                http_dir /usr/share/mosquitto/dashboard\ninclude_dir d\n";
    let bridge = "connection up\naddress a.example\ntopic a\ntls_version tlsv1.2\n";
    let imported = Imported::valid("mosquitto", &[("m.conf", main), ("d/up.conf", bridge)]);
    imported.assert_has("listener = [{ bind = '0.0.0.0:1883' }]\nbroker = [{ name = 'up' }]");
    imported.assert_notes(&[
        "m.conf:4: the listener of line 3 is left out",
        "up.conf:4: `tls_version` is not converted",
    ]);
    Imported::valid("mosquitto", &[("m.conf", bridge)])
        .assert_has("listener = [{ bind = '127.0.0.1:1883' }]");
}

#[test]
fn password_and_acl_plugins_are_converted_like_their_keys() {
    let passwords = "/usr/lib/mosquitto_password_file.so\nplugin_opt_password_file passwd";
    let rules = "/usr/lib/mosquitto_acl_file.so\nplugin_opt_acl_file acl";
    let import = |conf: &str| {
        let acl = "user ann\ntopic write plant/#";
        Imported::new(
            "mosquitto",
            &[("m.conf", conf), ("passwd", PASSWD), ("acl", acl)],
        )
    };
    for conf in [
        format!("listener 1883\nplugin {passwords}\nplugin {rules}"),
        format!("global_plugin {passwords}\nglobal_plugin {rules}\nlistener 1883"),
        format!("per_listener_settings true\nlistener 1883\nplugin {passwords}\nplugin {rules}"),
        format!(
            "plugin_load users {passwords}\nplugin_load rules {rules}\n\
             listener 1883\nplugin_use users\nplugin_use rules"
        ),
    ] {
        let imported = import(&conf);
        assert!(!imported.notes.contains("plugin"), "{}", imported.notes);
        imported.assert_has(
            "listener = [{ auth = ['password'] }]
            credential = [{}]
            acl = [{ principals = ['user:ann'], publish = ['plant/#'] }, { publish = false }]",
        );
    }
    import(&format!(
        "listener 1883\npassword_file other\nplugin {passwords}"
    ))
    .assert_has("listener = false");
}

#[test]
fn result_with_a_rule_for_each_of_many_users_passes_check() {
    // Long topics exceed a mebibyte with fewer rules, which keeps the test quick.
    let site = "s".repeat(600);
    let rules = (0..2000).map(|user| format!("user {user}\ntopic write {site}/{user}\n"));
    let acl = String::from_iter(rules);
    let conf = "listener 1883\npassword_file passwd\nacl_file acl";
    let files = [("m.conf", conf), ("passwd", PASSWD), ("acl", &acl)];
    let imported = Imported::valid("mosquitto", &files);
    assert_eq!(imported.config["acl"].as_array().unwrap().len(), 2001);
}

#[test]
fn shovel_from_a_stream_gets_a_start_and_the_order_of_the_switch() {
    let queue = r#""src-uri": "amqps://h", "src-queue""#;
    for (keys, is_stream, start) in [
        (format!(r#"{queue}: "events""#), true, "'next'"),
        (format!(r#"{queue}: "jobs""#), false, "false"),
        (
            r#""src-uri": "amqps://h/other", "src-queue": "events""#.into(),
            false,
            "false",
        ),
        (
            format!(r#"{queue}: "q", "src-queue-args": {{ "x-queue-type": "stream" }}"#),
            true,
            "'next'",
        ),
        (
            format!(r#"{queue}: "q", "src-consumer-args": {{ "x-stream-offset": "first" }}"#),
            true,
            "false",
        ),
        (
            r#""src-uri": "amqps://h", "src-protocol": "amqp10", "src-address": "/queues/events""#
                .into(),
            true,
            "'next'",
        ),
    ] {
        let definitions = format!(
            r#"{{ "queues": [
                {{ "name": "events", "vhost": "/", "arguments": {{ "x-queue-type": "stream" }} }},
                {{ "name": "jobs", "vhost": "/", "arguments": {{}} }} ],
            "parameters": [{{ "component": "shovel", "name": "s", "value":
                {{ {keys}, "dest-uri": "amqps://archive", "dest-queue": "copy" }} }}] }}"#
        );
        let imported = Imported::valid("shovel", &[("d.json", definitions)]);
        imported.assert_has(&format!("route = [{{ from.start = {start} }}]"));
        let has_note = imported.notes.contains("start the gateway first");
        assert_eq!(has_note, is_stream, "{keys}");
    }
}
