import io.debezium.embedded.Connect;
import io.debezium.engine.DebeziumEngine;
import java.io.IOException;
import java.net.URI;
import java.util.Properties;
import java.util.concurrent.Executors;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicLong;

/** Debezium's embedded engine as a peer, at its cheapest: events are counted, neither serialized nor kept. */
final class Debezium {
    /** By the clock: a batch may be a single event, and a line for each would slow the engine. */
    private static final long TELL_EVERY_MS = 10;

    private Debezium() {}

    public static void main(String[] arguments) throws IOException {
        if (arguments.length != 3) {
            System.err.println("usage: peer URL SLOT PUBLICATION");
            System.exit(2);
        }
        System.setProperty("org.slf4j.simpleLogger.defaultLogLevel", "error");
        AtomicLong changes = new AtomicLong();
        Runnable engine = DebeziumEngine.create(Connect.class)
                .using(settings(URI.create(arguments[0]), arguments[1], arguments[2]))
                .using((success, message, error) -> {
                    System.err.println(message);
                    Runtime.getRuntime().halt(1);
                })
                .notifying((events, committer) -> {
                    if (!events.isEmpty()) {
                        committer.markProcessed(events.get(events.size() - 1));
                        changes.addAndGet(events.size());
                    }
                    committer.markBatchFinished();
                })
                .build();
        new Thread(engine).start();
        Executors.newSingleThreadScheduledExecutor()
                .scheduleWithFixedDelay(() -> System.out.println(changes), 0, TELL_EVERY_MS, TimeUnit.MILLISECONDS);
        System.in.readAllBytes();
        System.exit(0);
    }

    private static Properties settings(URI url, String slot, String publication) {
        Properties settings = new Properties();
        settings.setProperty("name", "peer");
        settings.setProperty("topic.prefix", "peer");
        settings.setProperty("connector.class", "io.debezium.connector.postgresql.PostgresConnector");
        settings.setProperty("database.hostname", url.getHost());
        settings.setProperty("database.port", Integer.toString(url.getPort()));
        settings.setProperty("database.user", url.getUserInfo());
        settings.setProperty("database.dbname", url.getPath().substring(1));
        settings.setProperty("plugin.name", "pgoutput");
        settings.setProperty("slot.name", slot);
        settings.setProperty("publication.name", publication);
        settings.setProperty("publication.autocreate.mode", "disabled");
        settings.setProperty("snapshot.mode", "no_data");
        settings.setProperty("offset.storage", "org.apache.kafka.connect.storage.MemoryOffsetBackingStore");
        // By default the slot would keep the WAL of a minute.
        settings.setProperty("offset.flush.interval.ms", "5000");
        // The default of 500 would spend half of the lag that is allowed on sleep.
        settings.setProperty("poll.interval.ms", "10");
        return settings;
    }
}
