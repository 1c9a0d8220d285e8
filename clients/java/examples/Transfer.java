import io.krita.client.Krita;

/** Moves money between two accounts. Run it in the directory of {@code kritad demo}. */
final class Transfer {
    public static void main(String[] args) {
        try (Krita db = Krita.connect()) { // finds the demo's address, CA certificate and token
            db.put("acct/ann", "100");
            db.put("acct/bob", "100");
            db.transact(t -> {
                long ann = t.get("acct/ann").orElseThrow().asLong();
                long bob = t.get("acct/bob").orElseThrow().asLong();
                t.put("acct/ann", Long.toString(ann - 5));
                t.put("acct/bob", Long.toString(bob + 5));
            });
            System.out.println(db.get("acct/ann").orElseThrow().text() + " " + db.get("acct/bob").orElseThrow().text());
        }
    }
}
