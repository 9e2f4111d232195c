//! Qpid JMS applications at the AMQP 1.0 listener.

use weida_compat_tests::peers::java::Jms;
use weida_testkit::gateway::base_config;
use weida_testkit::{Gateway, free_address};

#[tokio::test]
async fn jms_application_gets_what_it_asks_for_or_an_error() {
    let address = free_address();
    let http = free_address();
    let config = base_config(&format!(
        "[[listener]]
         name = 'apps'
         protocol = 'amqp10'
         bind = '{address}'
         auth = ['anonymous']
         [[acl]]
         principals = ['anonymous']
         listener = 'apps'
         publish = ['*']
         subscribe = ['*']
         [[route]]
         name = 'news'
         from = {{ listener = 'apps', address = 'news' }}
         to = {{ listener = 'apps', address = 'feed' }}
         [[route]]
         name = 'ask'
         from = {{ listener = 'apps', address = 'ask' }}
         to = {{ broker = 'web', path = '/ask', reply = true }}
         [[broker]]
         name = 'web'
         url = 'http://{http}'
         [[listener]]
         name = 'http'
         protocol = 'http'
         bind = '{http}'
         auth = ['anonymous']
         [[acl]]
         principals = ['anonymous']
         listener = 'http'
         publish = ['#']
         [[route]]
         name = 'serve'
         from = {{ listener = 'http', topic = 'ask', reply = true }}
         to = {{ listener = 'apps', address = 'service' }}"
    ));
    let (_gateway, mut jms) = tokio::join!(Gateway::run(&config), Jms::start());

    // A synchronous send would block until this same thread has received the message.
    let url = format!("amqp://{address}?jms.forceAsyncSend=true");

    // Each subscriber of a topic gets every message.
    for name in ["first", "second"] {
        jms.run(&["connect", &url]).await;
        jms.run(&["consumer", name, "topic:feed"]).await;
    }
    for body in ["1", "2", "3"] {
        jms.run(&["send", "queue:news", body]).await;
    }
    for name in ["first", "second"] {
        for body in ["1", "2", "3"] {
            assert_eq!(jms.receive(name).await[0], body, "{name}");
        }
    }

    // A service on another connection replies to a temporary queue.
    jms.run(&["temporary", "replies", "queue"]).await;
    let id = jms
        .run(&["send", "queue:news", "ping", "JMSReplyTo=replies"])
        .await;
    jms.run(&["consumer", "replies", "replies"]).await;
    jms.run(&["consumer", "service", "queue:service"]).await;
    jms.run(&["connect", &url, "client"]).await;
    jms.receive("first").await;
    jms.run(&["reply", "pong"]).await;
    let reply = jms.receive("replies").await;
    assert_eq!(reply[..2], ["pong", &format!("JMSCorrelationID={id}")]);

    // The same through two request routes. The service correlates by message ID.
    jms.run(&["connect", &url, "other"]).await;
    jms.run(&["temporary", "answers", "queue"]).await;
    jms.run(&["consumer", "answers", "answers"]).await;
    let id = jms
        .run(&["send", "queue:ask", "ping", "JMSReplyTo=answers"])
        .await;
    jms.receive("service").await;
    jms.run(&["reply", "pong"]).await;
    let reply = jms.receive("answers").await;
    assert_eq!(reply[..2], ["pong", &format!("JMSCorrelationID={id}")]);

    let refusals: [(&[&str], _); 10] = [
        (
            &["consumer", "x", "queue:feed", "region = 'eu'"],
            "jms-selector",
        ),
        (
            &["consumer", "x", "answers", "region = 'eu'"],
            "jms-selector",
        ),
        (&["no-local", "x", "topic:feed"], "no-local"),
        (
            &["durable", "x", "topic:feed"],
            "durable topic subscriptions",
        ),
        (&["shared", "x", "topic:feed"], "shared subscriptions"),
        (&["consumer", "x", "topic:service"], "as a queue"),
        (&["browse", "queue:feed"], "browsing"),
        (&["send", "queue:news", "late", "delay=1000"], "delayed"),
        (&["send", "queue:unknown", "lost"], "no such address"),
        (&["transacted"], "transactions"),
    ];
    for (command, expected) in refusals {
        let error = jms.try_run(command).await.unwrap_err();
        assert!(error.contains(expected), "{command:?}: {error}");
    }
}
