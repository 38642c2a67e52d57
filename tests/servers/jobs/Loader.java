// Stores numbers in a file. A request for /load loads another of the JDK's native libraries.

import com.sun.net.httpserver.HttpServer;
import java.io.IOException;
import java.net.InetSocketAddress;
import java.nio.file.Files;
import java.nio.file.Path;
import java.nio.file.StandardOpenOption;
import java.util.List;

public class Loader {
    static final Path NUMBERS = Path.of("/srv/java/numbers");
    static final List<String> LIBRARIES = List.of(
        "management", "jaas", "prefs", "rmi", "j2pkcs11", "management_ext", "syslookup", "j2gss", "mlib_image", "attach", "sctp");

    public static void main(String[] arguments) throws IOException {
        append("");
        var unused = LIBRARIES.iterator();
        var server = HttpServer.create(new InetSocketAddress(80), 0);
        server.createContext("/", exchange -> {
            try (exchange) {
                var request = exchange.getRequestURI();
                String body = request.getPath().equals("/load") ? load(unused.next())
                    : request.getQuery() == null ? Files.readString(NUMBERS) : append(request.getQuery());
                exchange.sendResponseHeaders(200, 0);
                exchange.getResponseBody().write(body.getBytes());
            } catch (IOException | RuntimeException | LinkageError error) {
                error.printStackTrace();
            }
        });
        server.start();
    }

    static String append(String number) throws IOException {
        Files.writeString(NUMBERS, number + " ", StandardOpenOption.CREATE, StandardOpenOption.APPEND);
        return number;
    }

    static String load(String name) throws IOException {
        System.loadLibrary(name);
        if (!Files.readString(Path.of("/proc/self/maps")).contains(System.mapLibraryName(name))) {
            throw new IOException("the loader has taken " + name + " for another library");
        }
        return name;
    }
}
