import org.apache.spark.sql.SparkSession;

/** Copies the topic "in" to "out". Its argument: the brokers. */
public class SparkCopy {
    public static void main(String[] arguments) throws Exception {
        SparkSession spark = SparkSession.builder()
            .master("local[2]")
            .config("spark.driver.host", "127.0.0.1")
            .config("spark.ui.enabled", false)
            .getOrCreate();
        spark.readStream().format("kafka")
            .option("kafka.bootstrap.servers", arguments[0])
            .option("subscribe", "in")
            .option("startingOffsets", "earliest")
            // Both count on offsets without gaps.
            .option("maxOffsetsPerTrigger", 5000)
            .option("failOnDataLoss", true)
            .load()
            .select("key", "value")
            .writeStream().format("kafka")
            .option("kafka.bootstrap.servers", arguments[0])
            .option("kafka.compression.type", "snappy")
            .option("topic", "out")
            .option("checkpointLocation", "checkpoints")
            .start()
            .awaitTermination();
    }
}
