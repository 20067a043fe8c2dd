import jakarta.jms.JMSException;
import jakarta.jms.MapMessage;
import jakarta.jms.Message;
import jakarta.jms.Session;
import org.springframework.jms.support.converter.MessageConversionException;
import org.springframework.jms.support.converter.MessageConverter;

/** Converts between {@link MessageObj} and map messages. */
public final class MyMessageConverter implements MessageConverter {
    @Override
    public Object fromMessage(Message message) throws JMSException {
        if (!(message instanceof MapMessage)) {
            throw new MessageConversionException("expected a MapMessage");
        }
        MapMessage map = (MapMessage) message;
        return new MessageObj(map.getString("id"), map.getString("info"));
    }

    @Override
    public Message toMessage(Object object, Session session) throws JMSException {
        if (!(object instanceof MessageObj)) {
            throw new MessageConversionException("expected a MessageObj");
        }
        MessageObj message = (MessageObj) object;
        MapMessage map = session.createMapMessage();
        map.setString("id", message.getId());
        map.setString("info", message.getInfo());
        return map;
    }
}
