import java.nio.charset.StandardCharsets;
import java.util.ArrayList;
import java.util.List;
import javax.jms.InvalidSelectorException;
import org.apache.activemq.command.ActiveMQMessage;
import org.apache.activemq.filter.BooleanExpression;
import org.apache.activemq.filter.MessageEvaluationContext;
import org.apache.activemq.selector.SelectorParser;

/**
 * Evaluates selectors with ActiveMQ. Each argument is a message, written as {@code
 * name,type,value;...}.
 * Reads one selector per line and prints one line for each, with one letter per message:
 * T (true), F (false), U (unknown), I (invalid selector) or E (evaluation threw an exception).
 */
public class EvaluateSelectors {
    public static void main(String[] arguments) throws Exception {
        List<MessageEvaluationContext> messages = new ArrayList<>();
        for (String argument : arguments) {
            ActiveMQMessage message = new ActiveMQMessage();
            for (String field : argument.split(";")) {
                String[] parts = field.split(",", 3);
                // ActiveMQ maps header names such as JMSType to the headers.
                message.setObjectProperty(parts[0], value(parts[1], parts[2]));
            }
            MessageEvaluationContext context = new MessageEvaluationContext();
            context.setMessageReference(message);
            messages.add(context);
        }
        // Read all input before printing, so that the caller cannot deadlock on full pipes.
        for (String source : new String(System.in.readAllBytes(), StandardCharsets.UTF_8).split("\n")) {
            StringBuilder results = new StringBuilder();
            try {
                BooleanExpression selector = SelectorParser.parse(source);
                messages.forEach(message -> results.append(evaluate(selector, message)));
            } catch (InvalidSelectorException e) {
                results.append("I".repeat(messages.size()));
            }
            System.out.println(results);
        }
    }

    private static char evaluate(BooleanExpression selector, MessageEvaluationContext message) {
        try {
            Boolean result = (Boolean) selector.evaluate(message);
            return result == null ? 'U' : result ? 'T' : 'F';
        } catch (Exception e) {
            return 'E';
        }
    }

    private static Object value(String type, String text) {
        switch (type) {
            case "boolean": return Boolean.valueOf(text);
            case "byte": return Byte.valueOf(text);
            case "short": return Short.valueOf(text);
            case "int": return Integer.valueOf(text);
            case "long": return Long.valueOf(text);
            case "float": return Float.valueOf(text);
            case "double": return Double.valueOf(text);
            case "null": return null;
            default: return java.net.URLDecoder.decode(text, StandardCharsets.UTF_8);
        }
    }
}
