# The environments of sql-migrate.
PostgreSQL: {dialect: postgres, datasource: "${DATABASE_URL}"}
MariaDB: {dialect: mysql, datasource: "${DATABASE_URL}"}
