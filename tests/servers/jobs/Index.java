// Stores numbers in a Lucene index, with one writer for its whole life.

import com.sun.net.httpserver.HttpServer;
import java.io.IOException;
import java.net.InetSocketAddress;
import java.nio.file.Path;
import java.util.List;
import org.apache.lucene.document.StoredField;
import org.apache.lucene.index.DirectoryReader;
import org.apache.lucene.index.IndexWriter;
import org.apache.lucene.index.IndexWriterConfig;
import org.apache.lucene.store.FSDirectory;

public class Index {
    public static void main(String[] arguments) throws IOException {
        var writer = new IndexWriter(FSDirectory.open(Path.of("/srv/lucene/index")), new IndexWriterConfig());
        var server = HttpServer.create(new InetSocketAddress(80), 0);
        server.createContext("/", exchange -> {
            try (exchange) {
                String number = exchange.getRequestURI().getQuery();
                String body = number == null ? list(writer) : add(writer, number);
                exchange.sendResponseHeaders(200, 0);
                exchange.getResponseBody().write(body.getBytes());
            } catch (IOException | RuntimeException error) {
                error.printStackTrace();
            }
        });
        server.start();
    }

    static String add(IndexWriter writer, String number) throws IOException {
        writer.addDocument(List.of(new StoredField("number", number)));
        writer.commit();
        return number;
    }

    static String list(IndexWriter writer) throws IOException {
        try (var reader = DirectoryReader.open(writer)) {
            var numbers = new StringBuilder();
            for (int document = 0; document < reader.maxDoc(); document++) {
                numbers.append(reader.document(document).get("number")).append(' ');
            }
            return numbers.toString();
        }
    }
}
