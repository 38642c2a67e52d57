import java.io.*;
import java.net.*;
import java.nio.charset.StandardCharsets;
import java.nio.file.*;

/** Counter NAME PORT: responds to each connection with a count, its PID, and whether the hsperfdata file of that PID is its own. */
public class Counter {
    public static void main(String[] arguments) throws IOException {
        long pid = ProcessHandle.current().pid();
        Path file = Path.of("/tmp/hsperfdata_root/" + pid);
        try (ServerSocket listener = new ServerSocket(Integer.parseInt(arguments[1]))) {
            for (int count = 1; ; count++) {
                try (Socket client = listener.accept()) {
                    String content = Files.exists(file) ? Files.readString(file, StandardCharsets.ISO_8859_1) : "";
                    String owner = content.contains("Counter " + arguments[0] + " ") ? "own" : "foreign";
                    new PrintStream(client.getOutputStream(), true).print(count + " " + pid + " " + owner);
                }
            }
        }
    }
}
