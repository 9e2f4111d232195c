// Runs Qpid Broker-J with the configuration at the URL in the first argument.

import java.util.Map;
import org.apache.qpid.server.SystemLauncher;

public class BrokerJ {
    public static void main(String[] arguments) throws Exception {
        new SystemLauncher().startup(Map.of(
            "type", "Memory",
            "initialConfigurationLocation", arguments[0],
            "startupLoggedToSystemOut", true));
        Thread.currentThread().join();
    }
}
