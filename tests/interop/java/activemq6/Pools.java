package suite;

import static suite.SpringContainers.CACHE_LEVELS;
import static suite.SpringContainers.NO_DELAY;
import static suite.SpringContainers.runContainer;

import org.apache.activemq.jms.pool.PooledConnectionFactory;
import org.springframework.jms.connection.JmsTransactionManager;

/**
 * Runs a transacted listener on ActiveMQ's connection pool. {@code BootShop} uses the pool of
 * Spring Boot.
 */
final class Pools {
    private Pools() {}

    static void addTo(Suite suite) {
        for (String level : CACHE_LEVELS) {
            String name = "spring_" + level.toLowerCase() + "_with_pooled_connection_factory";
            suite.add(name, context -> pooledFactory(context, level));
        }
    }

    private static void pooledFactory(TestContext context, String cacheLevel) throws Exception {
        PooledConnectionFactory pool = new PooledConnectionFactory();
        pool.setConnectionFactory(context.factory(NO_DELAY));
        try {
            runContainer(context, pool, new JmsTransactionManager(pool), cacheLevel, 2);
        } finally {
            pool.stop();
        }
    }
}
