import java.io.IOException;
import java.nio.charset.StandardCharsets;
import java.util.Properties;
import java.util.function.Consumer;

/**
 * Runs Debezium's embedded engine, and prints the topic, key and value of each record, separated by tabs.
 *
 * <p>Each argument is a setting NAME=VALUE. The program ends with its standard input. It calls Debezium by reflection,
 * so that the linter can compile it without Debezium's libraries.
 */
final class DebeziumRecorder {
    private static final String ENGINE = "io.debezium.engine.";

    private DebeziumRecorder() {}

    public static void main(String[] arguments) throws IOException, ReflectiveOperationException {
        System.setProperty("org.slf4j.simpleLogger.defaultLogLevel", "error");
        Properties settings = new Properties();
        for (String argument : arguments) {
            String[] parts = argument.split("=", 2);
            if (parts.length != 2) {
                System.err.println("usage: DebeziumRecorder NAME=VALUE...");
                System.exit(2);
            }
            settings.setProperty(parts[0], parts[1]);
        }
        Runnable engine = engine(settings, DebeziumRecorder::print);
        new Thread(() -> {
            engine.run();
            System.err.println("Debezium has stopped");
            Runtime.getRuntime().halt(1);
        }).start();
        System.in.readAllBytes();
        Runtime.getRuntime().halt(0);
    }

    /** The format JsonByteArray yields the very bytes that Kafka Connect's JsonConverter sends to Kafka. */
    private static Runnable engine(Properties settings, Consumer<Object> consumer) throws ReflectiveOperationException {
        Class<?> type = Class.forName(ENGINE + "DebeziumEngine$Builder");
        Object builder = Class.forName(ENGINE + "DebeziumEngine")
                .getMethod("create", Class.class)
                .invoke(null, Class.forName(ENGINE + "format.JsonByteArray"));
        type.getMethod("using", Properties.class).invoke(builder, settings);
        type.getMethod("notifying", Consumer.class).invoke(builder, consumer);
        return (Runnable) type.getMethod("build").invoke(builder);
    }

    private static void print(Object event) {
        String line = String.join("\t", part(event, "destination"), part(event, "key"), part(event, "value")) + "\n";
        System.out.writeBytes(line.getBytes(StandardCharsets.UTF_8));
        System.out.flush();
    }

    /** Returns an empty string for a null key or value. */
    private static String part(Object event, String name) {
        try {
            Object part = Class.forName(ENGINE + "ChangeEvent").getMethod(name).invoke(event);
            if (part instanceof byte[] bytes) {
                return new String(bytes, StandardCharsets.UTF_8);
            }
            return part == null ? "" : part.toString();
        } catch (ReflectiveOperationException error) {
            throw new IllegalStateException(error);
        }
    }
}
