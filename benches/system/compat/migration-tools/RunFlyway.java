import org.flywaydb.core.Flyway;

/** Runs Flyway's `migrate`, with the configuration in the FLYWAY_* variables. */
public class RunFlyway {
    public static void main(String[] arguments) {
        Flyway.configure().envVars().load().migrate();
    }
}
