//! Tests of a running gateway whose file has variables, and of its commands.

use crate::common::config::{assert_valid, load_with};
use crate::common::running::{BlockingGateway, MQTT, recipe, wait_until};

#[test]
fn recipe_gives_each_site_its_own_topics() {
    let recipe = recipe("Use one file for all sites");
    let environment = [("SITE_ID", "north"), ("CLOUD_PASSWORD", "s3cret")];
    assert_valid(load_with(&recipe, &environment));

    let brokers = [(); 2].map(|()| BlockingGateway::run(MQTT));
    let [mut device, mut centre] = brokers.each_ref().map(|broker| broker.client("test"));
    device.subscribe("cmd/#");
    centre.subscribe("sites/+/plant/#");
    let is_login = |line: &str| line.starts_with("username") || line.starts_with("password");
    let lines = Vec::from_iter(recipe.lines().filter(|line| !is_login(line)));
    let cloud = format!("mqtt://{}", brokers[1].address());
    let mut gateway =
        BlockingGateway::new(&lines.join("\n").replace("mqtts://cloud.example", &cloud));
    let site = brokers[0].address();
    gateway.start_as(|builder| builder.env("SITE_ID", "north").env("SITE_BROKER", site));

    device.publish_retained("plant/7/temp", "21");
    centre.publish_retained("sites/south/cmd/pump", "stop");
    centre.publish_retained("sites/north/cmd/valve", "open");
    let text = |packet: Vec<u8>| String::from_utf8_lossy(&packet).into_owned();
    assert!(text(centre.receive(0x30)).contains("sites/north/plant/7/temp"));
    assert!(text(device.receive(0x30)).contains("cmd/valve"));
}

#[test]
fn commands_need_only_their_own_variables_and_show_no_token() {
    const TOKEN: &str = "T0ken-of-the-hook";
    let tables = "
        [[broker]]
        name = 'hook'
        url = 'http://${HOOK_HOST}/${HOOK_TOKEN}'
        http.headers.x-tenant = 'of ${HOOK_TOKEN}'
        [[broker]]
        name = 'socket'
        url = 'ws://${HOOK_HOST}/${HOOK_TOKEN}'
        [[route]]
        name = 'up'
        from = { listener = 'mqtt', topic = 't' }
        to = { broker = 'hook', path = '/${HOOK_TOKEN}/{topic}' }
        headers.set = { x-account = '${HOOK_TOKEN}', x-site = '${SITE_ID}' }
        [[route]]
        name = 'from-${SITE_ID}'
        from = { broker = 'socket', topic = 'a' }
        to.listener = 'mqtt'";
    let mut gateway = BlockingGateway::new(&format!("{MQTT}{tables}"));
    let environment = [
        ("HOOK_HOST", weida_testkit::free_address().to_string()),
        ("HOOK_TOKEN", TOKEN.to_owned()),
        ("SITE_ID", "north".to_owned()),
    ];
    gateway.start_as(|builder| {
        let variables = environment.iter();
        variables.fold(builder, |builder, (name, value)| builder.env(name, value))
    });
    let mut client = gateway.client("a");
    client.publish();
    for name in ["up", "from-north"] {
        wait_until(|| gateway.get(&format!("routes/{name}"))["last_error"].is_object());
    }

    let run = |gateway: &BlockingGateway, arguments: &str, variables: &[(&str, String)]| {
        let output = gateway.command(arguments).envs(variables.to_vec()).output();
        let output = output.unwrap();
        String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
    };
    let status = run(&gateway, "status", &[]);
    assert!(
        status.contains("from-north") && !status.contains("differs"),
        "{status}"
    );
    let mut shown = vec![status, format!("{:?}", gateway.log())];
    for path in ["status", "config", "routes", "brokers"] {
        shown.push(gateway.get(path).to_string());
    }
    for command in ["check --connect", "routes test up --topic t --message 1"] {
        shown.push(run(&gateway, command, &environment));
    }
    let tested = run(
        &gateway,
        "routes test up --json --topic t --message 1",
        &environment,
    );
    assert!(
        tested.contains("${SITE_ID}") && !tested.contains("north"),
        "{tested}"
    );
    shown.push(tested);
    for text in shown {
        assert!(!text.contains(TOKEN), "{text}");
    }

    gateway.stop();
    gateway.stdout_of("store backup saved.backup");
    gateway.edit("data_dir = 'data'", "data_dir = '${STATE_FOLDER}'");
    for command in ["status", "store backup other.backup"] {
        let text = run(&gateway, command, &[]);
        assert!(
            text.contains("STATE_FOLDER") && !text.contains("HOOK_HOST"),
            "{text}"
        );
    }
}
