#!/bin/sh
# Runs unmodified Kafka programs against this log. `make kafka-example` runs:
#
#     corfu dev --kafka --data NEW-FOLDER -- sh examples/kafka/run.sh
#
# Kafka's tools and Spark need a JDK (17 or 21) and Maven, which fetches about 350 MB once.
set -eu
brokers=${KAFKA_BOOTSTRAP_SERVERS:?start this with: make kafka-example}
clicks=${CLICKS:-100000}
# A Python interpreter that has confluent-kafka installed.
python=${PYTHON:-python3}
cd "$(dirname "$0")"
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
trap 'exit 130' INT TERM HUP

step() { printf '\n== %s\n' "$1"; }

# run_java PROFILE CLASS ARGUMENT...: runs a class with the jars of a pom.xml profile. Shows its log on failure.
run_java() {
    jars=$work/$1.jars
    [ -f "$jars" ] || mvn -B -q -P "$1" dependency:build-classpath -Dmdep.outputFile="$jars" >&2
    shift
    java -XX:TieredStopAtLevel=1 --add-opens=java.base/sun.nio.ch=ALL-UNNAMED -cp "$(cat "$jars")" "$@" \
        2>"$work/log" || { tail -n 40 "$work/log" >&2; exit 1; }
}

# tool CLASS ARGUMENT...: runs the class behind one of the scripts in Kafka's bin/.
tool() {
    class=org.apache.kafka.tools.$1
    shift
    run_java tools "$class" --bootstrap-server "$brokers" "$@"
}

step "A Python producer (producer.py)"
"$python" producer.py "$brokers" "$clicks"

step "The same records, natively: corfu read --stream clicks"
corfu read --stream clicks -n 3 --key-sep ' '

step "A Python consumer counts them (consumer.py)"
"$python" consumer.py "$brokers" "$clicks" >"$work/by-python"
cat "$work/by-python"

if ! command -v javac >/dev/null || ! command -v mvn >/dev/null; then
    echo "Kafka's tools and Spark need a JDK and Maven; on Debian: apt install default-jdk-headless maven" >&2
    exit 1
fi

step "kafka-consumer-groups --describe"
tool consumer.group.ConsumerGroupCommand --describe --group counters

step "kafka-topics, kafka-console-producer, corfu append, kafka-console-consumer"
tool TopicCommand --create --topic greetings --partitions 1
echo "hello from Kafka's console" | tool ConsoleProducer --topic greetings
echo "hello from corfu append" | corfu append --stream greetings >/dev/null
tool consumer.ConsoleConsumer --topic greetings --from-beginning --max-messages 2

step "Spark Structured Streaming counts the clicks too (ClickCounts.java; the first run fetches 300 MB)"
run_java spark ClickCounts.java "$brokers" "$work/spark"

step "Spark's newest counts: corfu read --stream counts"
corfu read --stream counts --key-sep ' ' | awk '{ n[$1] = $2 } END { for (item in n) print item, n[item] }' |
    sort | tee "$work/by-spark"
diff "$work/by-python" "$work/by-spark"
printf '\nPython and Spark agree on %s clicks.\n' "$clicks"
