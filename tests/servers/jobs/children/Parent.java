// Stores numbers in a file. A request for /replace-child ends its child, and starts another. The JDK sends no signal to a
// process whose start time has changed.

import com.sun.net.httpserver.HttpServer;
import java.io.IOException;
import java.net.InetSocketAddress;
import java.nio.file.Files;
import java.nio.file.Path;
import java.nio.file.StandardOpenOption;
import java.util.concurrent.TimeUnit;

public class Parent {
    static final Path NUMBERS = Path.of("/srv/parent/numbers");
    static final ProcessBuilder SLEEP = new ProcessBuilder("sleep", "infinity");
    static Process child;

    public static void main(String[] arguments) throws IOException {
        append("");
        child = SLEEP.start();
        var server = HttpServer.create(new InetSocketAddress(80), 0);
        server.createContext("/", exchange -> {
            try (exchange) {
                var request = exchange.getRequestURI();
                String body = request.getPath().equals("/replace-child") ? replaceChild()
                    : request.getQuery() == null ? Files.readString(NUMBERS) : append(request.getQuery());
                exchange.sendResponseHeaders(200, 0);
                exchange.getResponseBody().write(body.getBytes());
            } catch (IOException | InterruptedException error) {
                error.printStackTrace();
            }
        });
        server.start();
    }

    static String append(String number) throws IOException {
        Files.writeString(NUMBERS, number + " ", StandardOpenOption.CREATE, StandardOpenOption.APPEND);
        return number;
    }

    static String replaceChild() throws IOException, InterruptedException {
        if (!child.toHandle().isAlive()) {
            throw new IOException("the child seems dead");
        }
        if (!child.destroyForcibly().waitFor(60, TimeUnit.SECONDS)) {
            throw new IOException("the child has survived");
        }
        child = SLEEP.start();
        return "replaced";
    }
}
