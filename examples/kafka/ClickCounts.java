import org.apache.spark.sql.SparkSession;
import org.apache.spark.sql.streaming.Trigger;

/** Writes each item's click count to the topic "counts". Arguments: the brokers, and a checkpoint folder. */
public class ClickCounts {
    public static void main(String[] arguments) throws Exception {
        SparkSession spark = SparkSession.builder()
            .master("local[2]")
            .config("spark.driver.host", "127.0.0.1")
            .config("spark.ui.enabled", false)
            .config("spark.sql.shuffle.partitions", 2)
            .getOrCreate();
        var query = spark.readStream().format("kafka")
            .option("kafka.bootstrap.servers", arguments[0])
            .option("subscribe", "clicks")
            .option("startingOffsets", "earliest")
            .option("maxOffsetsPerTrigger", 40_000)
            .load()
            .selectExpr("get_json_object(string(value), '$.item') as key")
            .groupBy("key").count()
            .selectExpr("key", "string(count) as value")
            .writeStream().format("kafka").outputMode("update")
            .option("kafka.bootstrap.servers", arguments[0])
            .option("topic", "counts")
            .option("checkpointLocation", arguments[1])
            // Without this line the query runs forever.
            .trigger(Trigger.AvailableNow())
            .start();
        query.awaitTermination();
        for (var progress : query.recentProgress()) {
            System.out.printf("batch %d: %,d clicks%n", progress.batchId(), progress.numInputRows());
        }
        spark.stop();
    }
}
