// A JMS application that a test drives. It reads one command per line, with words separated by
// tabs, and prints "#N ok RESULT" or "#N error TEXT" for the Nth command.
//
// A destination is "queue:NAME", "topic:NAME", or a name that was given to "temporary".
//
//   connect URL [CLIENT_ID]       "amqp://" is Qpid JMS, and "tcp://" is Artemis's own client.
//                                 Later commands use this connection. Earlier ones stay open.
//   close                         closes the connection
//   transacted                    replaces the session with a transacted one
//   temporary NAME queue|topic    creates a temporary destination
//   delete NAME                   deletes it
//   send TO BODY [KEY=VALUE...]   returns the message ID. The keys JMSReplyTo, JMSCorrelationID
//                                 and delay (in ms) are not properties.
//   consumer NAME FROM [SELECTOR]
//   no-local|durable|shared NAME TOPIC
//   unsubscribe NAME              closes a durable subscriber and removes its subscription
//   browse QUEUE                  returns the number of messages
//   receive NAME MILLISECONDS     returns the body and KEY=VALUE for each header, or nothing
//   reply BODY                    answers the last received message, correlated by its message ID

import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.nio.charset.StandardCharsets;
import java.util.Collections;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import javax.jms.*;
import org.apache.activemq.artemis.jms.client.ActiveMQConnectionFactory;
import org.apache.qpid.jms.JmsConnectionFactory;

public class Jms {
    final Map<String, Destination> temporaries = new HashMap<>();
    final Map<String, MessageConsumer> consumers = new HashMap<>();
    final Map<Object, MessageProducer> producers = new HashMap<>();
    Connection connection;
    Session session;
    Message received;

    public static void main(String[] arguments) throws Exception {
        var application = new Jms();
        var input = new BufferedReader(new InputStreamReader(System.in, StandardCharsets.UTF_8));
        int number = 0;
        for (String line; (line = input.readLine()) != null; ) {
            String result;
            try {
                result = "ok " + application.run(line.split("\t"));
            } catch (Exception error) {
                result = "error " + error;
            }
            System.out.println("#" + ++number + " " + result.replace('\n', ' '));
        }
        System.exit(0);
    }

    String run(String[] words) throws Exception {
        String name = words.length > 1 ? words[1] : null;
        switch (words[0]) {
            case "connect" -> {
                ConnectionFactory factory = name.startsWith("tcp")
                    ? new ActiveMQConnectionFactory(name) : new JmsConnectionFactory(name);
                connection = factory.createConnection();
                if (words.length > 2) connection.setClientID(words[2]);
                session = connection.createSession(Session.AUTO_ACKNOWLEDGE);
                connection.start();
            }
            case "close" -> connection.close();
            case "transacted" -> session = connection.createSession(Session.SESSION_TRANSACTED);
            case "temporary" -> temporaries.put(name, words[2].equals("topic")
                ? session.createTemporaryTopic() : session.createTemporaryQueue());
            case "delete" -> {
                if (temporaries.get(name) instanceof TemporaryQueue queue) queue.delete();
                else ((TemporaryTopic) temporaries.get(name)).delete();
            }
            case "send" -> { return send(words); }
            case "consumer" -> consumers.put(name,
                session.createConsumer(destination(words[2]), words.length > 3 ? words[3] : null));
            case "no-local" -> consumers.put(name,
                session.createConsumer(destination(words[2]), null, true));
            case "durable" -> consumers.put(name,
                session.createDurableConsumer((Topic) destination(words[2]), name));
            case "shared" -> consumers.put(name,
                session.createSharedConsumer((Topic) destination(words[2]), name));
            case "unsubscribe" -> {
                if (consumers.containsKey(name)) consumers.remove(name).close();
                session.unsubscribe(name);
            }
            case "browse" -> {
                try (var browser = session.createBrowser((Queue) destination(name))) {
                    return "" + Collections.list((java.util.Enumeration<?>) browser.getEnumeration()).size();
                }
            }
            case "receive" -> {
                received = consumers.get(name).receive(Long.parseLong(words[2]));
                return received == null ? "" : describe(received);
            }
            case "reply" -> {
                var reply = session.createTextMessage(name);
                reply.setJMSCorrelationID(received.getJMSMessageID());
                try (var producer = session.createProducer(received.getJMSReplyTo())) {
                    producer.send(reply);
                }
            }
            default -> throw new IllegalArgumentException("unknown command " + words[0]);
        }
        return "";
    }

    Destination destination(String word) throws JMSException {
        if (word.startsWith("queue:")) return session.createQueue(word.substring(6));
        if (word.startsWith("topic:")) return session.createTopic(word.substring(6));
        return temporaries.get(word);
    }

    String send(String[] words) throws JMSException {
        // The producer stays open, because closing it would wait for an asynchronous send.
        var to = destination(words[1]);
        var key = List.of(session, to);
        if (!producers.containsKey(key)) producers.put(key, session.createProducer(to));
        var producer = producers.get(key);
        producer.setDeliveryDelay(0);
        var message = session.createTextMessage(words[2]);
        for (int index = 3; index < words.length; index++) {
            String[] pair = words[index].split("=", 2);
            switch (pair[0]) {
                case "JMSReplyTo" -> message.setJMSReplyTo(destination(pair[1]));
                case "JMSCorrelationID" -> message.setJMSCorrelationID(pair[1]);
                case "delay" -> producer.setDeliveryDelay(Long.parseLong(pair[1]));
                default -> message.setStringProperty(pair[0], pair[1]);
            }
        }
        producer.send(message);
        return message.getJMSMessageID();
    }

    static String describe(Message message) throws JMSException {
        var text = new StringBuilder(message instanceof TextMessage textMessage
            ? textMessage.getText() : new String(message.getBody(byte[].class), StandardCharsets.UTF_8));
        text.append("\tJMSCorrelationID=").append(message.getJMSCorrelationID());
        text.append("\tJMSDestination=").append(message.getJMSDestination());
        for (Object key : Collections.list((java.util.Enumeration<?>) message.getPropertyNames())) {
            text.append('\t').append(key).append('=').append(message.getObjectProperty((String) key));
        }
        return text.toString();
    }
}
