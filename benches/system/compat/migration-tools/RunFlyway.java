import org.flywaydb.core.Flyway;

/** Runs Flyway's `migrate`, `repair` or `baseline VERSION`, with the configuration in the FLYWAY_* variables. */
public class RunFlyway {
    public static void main(String[] arguments) {
        var configuration = Flyway.configure().envVars();
        switch (arguments[0]) {
            case "migrate" -> configuration.load().migrate();
            case "repair" -> configuration.load().repair();
            case "baseline" -> configuration.baselineVersion(arguments[1]).load().baseline();
            default -> throw new IllegalArgumentException(arguments[0]);
        }
    }
}
